"""The genesis: its hash covers every field but addresses, and a mistake is a ConfigError with a remedy.

`tests/fuzz` reads damaged genesis, settings, key and certificate files.
"""

import base64
import functools
import json
import math
import operator
import os
import subprocess
import sys

import pytest

from p2pnode.config.genesis import Genesis, RecipeSettings
from p2pnode.config.identity.keys import NodeKey, certificate_der
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from tests.raising import raises

KEYS = [NodeKey.generate() for _ in range(10)]


def member(i, **changes):
    identity = KEYS[i]
    return {
        "name": f"n{i}",
        "public_key": identity.public_key.hex(),
        "certificate": identity.certificate(changes.get("name", f"n{i}")),
        "address": f"10.0.0.{i}:7000",
        **changes,
    }


VALUES = {
    "version": 1,
    "seed": 7,
    "f": 1,
    "vectors": "tls",
    "expel": False,
    "deal": None,
    "previous": None,
    "recipe": {
        "name": "trimmed",
        **dict.fromkeys(("broadcast", "rule", "sub_rounds", "gather", "redundancy")),
        **dict.fromkeys(("local_steps", "placement", "wire", "staleness", "slices", "circle")),
    },
    "training": {
        "task": "digits",
        "alpha": 0.3,
        "steps": 100,
        "local_batch": 25,
        "momentum": 0.9,
        "lr": 0.1,
        "lr_decay_every": 0,
        "clip": None,
        "clip_samples": None,
        "privacy": None,
        "delta": None,
        "average_samples": None,
        "proximal": None,
        "model": None,
    },
    "members": [member(i) for i in range(5)],
}


def changed(path, value):
    """The values with another one at "training.lr" or "members.0.name"."""
    values = json.loads(json.dumps(VALUES))
    *tables, last = [int(part) if part.isdigit() else part for part in path.split(".")]
    functools.reduce(operator.getitem, tables, values)[last] = value
    return values


def network(values):
    return check(Genesis, values, "test").network


GENESIS = check(Genesis, VALUES, "test")


def test_genesis_resolves_committee_recipe_and_certificates():
    assert (GENESIS.committee.n, GENESIS.committee.f) == (5, 1)
    assert GENESIS.resolved_recipe.name == "trimmed"
    assert GENESIS.certificates_der == tuple(certificate_der(m["certificate"]) for m in VALUES["members"])
    assert len(GENESIS.network) == 32


@pytest.mark.long
def test_saved_genesis_has_the_same_hash_in_another_process(tmp_path):
    GENESIS.save(tmp_path / "genesis.json")
    assert Genesis.load(tmp_path / "genesis.json") == GENESIS
    code = (
        "import sys, pathlib; from p2pnode.config.genesis import Genesis;"
        "print(Genesis.load(pathlib.Path(sys.argv[1])).network.hex())"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    output = subprocess.check_output([sys.executable, "-c", code, tmp_path / "genesis.json"], env=environment)
    assert output.decode().strip() == GENESIS.network.hex()


def test_hash_ignores_addresses_layout_and_explicit_defaults():
    assert network(changed("members.2.address", "far.example:1")) == GENESIS.network
    assert network(dict(reversed(VALUES.items()))) == GENESIS.network
    assert network({**VALUES, "training": {**VALUES["training"], "lr": 1}}) == network(changed("training.lr", 1.0))
    assert network(changed("recipe.slices", 1)) == GENESIS.network
    without_defaults = {key: value for key, value in VALUES.items() if key not in ("version", "recipe")}
    assert network(without_defaults) == GENESIS.network


CHANGES = {
    "seed": 8,
    "f": 0,
    "vectors": "plain",
    "expel": True,
    "deal": "0" * 64,
    "previous": {"network": "0" * 64, "steps": 1, "first": "0" * 64},
    "recipe.name": "monna",
    "recipe.broadcast": "plain",
    "recipe.rule": "median",
    "recipe.sub_rounds": 3,
    "recipe.gather": "quorum",
    "recipe.redundancy": 1,
    "recipe.local_steps": 2,
    "recipe.placement": "worker",
    "recipe.wire": "float32",
    "recipe.staleness": 0,
    "recipe.slices": 4,
    "recipe.circle": 8,
    "training.task": "mnist",
    "training.alpha": None,
    "training.steps": 101,
    "training.local_batch": 24,
    "training.momentum": math.nextafter(0.9, 1),
    "training.lr": math.nextafter(0.1, 1),
    "training.lr_decay_every": 1,
    "training.clip": 2.0,
    "training.clip_samples": 0.5,
    "training.privacy": 4.0,
    "training.average_samples": 1200.0,
    "training.proximal": 0.1,
    "training.model": {"parameters": 4810, "layout": "0" * 64, "start": "1" * 64},
    "members.0": member(0, name="m0"),
    "members.0.certificate": KEYS[0].certificate("n0"),  # of the same key, with another serial number
    "members.4": member(5),
}


@pytest.mark.long
@pytest.mark.parametrize("path", CHANGES)
def test_hash_covers_every_other_field(path):
    assert network(changed(path, CHANGES[path])) != GENESIS.network


def test_every_field_has_a_changed_value_above():
    leaves = {
        f"{key}.{inner}" if isinstance(value, dict) else key
        for key, value in VALUES.items()
        for inner in (value if isinstance(value, dict) else [key])
    }
    assert leaves - CHANGES.keys() == {"version", "members", "training.delta"}
    assert GENESIS.model_dump(mode="json") == VALUES


def test_added_setting_changes_no_hash_until_it_is_used():
    class Options(type(GENESIS.recipe)):
        added: int = 3

    class Later(Genesis):
        recipe: Options

    assert check(Later, VALUES, "test").text == GENESIS.text
    for values in (VALUES, changed("version", 2)):
        assert check(Later, values, "test").network == network(values)
    used = changed("recipe.added", 4)
    with raises("settings.invalid", match=r"added .*version 2"):
        check(Later, used, "test")
    del used["version"]
    assert check(Later, used, "test").version == Later(**used).version == 2
    assert check(Later, used, "test").network != network(changed("version", 2))


def test_hash_covers_order_and_number_of_members():
    members = VALUES["members"]
    networks = {network({**VALUES, "f": 0, "members": some}) for some in (members, members[::-1], members[:4])}
    assert len(networks) == 3


def test_hash_stays_the_same_in_every_release():
    """Nodes of two releases could not connect otherwise."""
    pem = (
        "-----BEGIN CERTIFICATE-----\n"
        "MIHgMIGToAMCAQICAQEwBQYDK2VwMA0xCzAJBgNVBAMMAmEwMCAXDTIwMDEwMTAw\n"
        "-----END CERTIFICATE-----\n"
    )
    fixed = GENESIS.model_copy(
        update={"members": (GENESIS.members[0].model_copy(update={"public_key": "0" * 64, "certificate": pem}),)}
    )
    assert fixed.network.hex() == "75fb4b62913498335f9cef9ff70788d7f52ddd648b20e8f14029ee18ef6d79cb"
    assert fixed.model_copy(update={"vectors": "plain"}).network != fixed.network


def error_of(tmp_path, values):
    path = tmp_path / "genesis.json"
    path.write_text(values if isinstance(values, str) else json.dumps(values))
    with pytest.raises(ConfigError) as caught:
        Genesis.load(path)
    return str(caught.value)


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "value", "wanted"),
    [
        ("seed", -1, ["seed = '-1'", "at least 0", "Remedy: correct it (Seed of the initial model"]),
        ("f", 2, ["f = 2", "n=5 tolerates f=1", "needs n ≥ 9", "Remedy: use n ≥ 9 nodes, or choose f=1"]),
        ("f", 5, ["f = 5: at least one of the 5 members must be honest. Remedy: choose f < 5"]),
        ("f", 10**4000, ["f = '1000", "less than 1024", "Remedy: "]),
        ("version", 3, ["genesis format 3 is from a later release", "Remedy: upgrade p2pnode"]),
        ("training.lr", 0, ["training.lr = '0'", "greater than 0", "Remedy: correct it (The first learning rate"]),
        ("training.momentum", 1, ["training.momentum = '1'", "less than 1", "Remedy: correct it (Polyak's β"]),
        ("training.step", 1, ["training.step: ", "Remedy: remove it, or write steps"]),
        ("recipe.name", "trimed", ["recipe = 'trimed'", "did you mean 'trimmed'?"]),
        ("recipe.name", 3, ["recipe.name = 3", "Remedy: choose one of dsgd, trimmed, "]),
        ("recipe.name", "jungle-mda", ["minimum-diameter over plain needs n ≥ 6f+1: n=5", "f=1 needs n ≥ 7"]),
        ("recipe.staleness", 2, ["recipe.staleness = '2'", "must be 0 or 1"]),
        ("recipe.slices", 100, ["recipe.slices = '100'", "at most 64"]),
        ("recipe.gather", "all", ["waits for 5 of 5 members waits forever if f are silent"]),
        ("training.clip", 0, ["training.clip = '0'", "Remedy: correct it (Largest norm"]),
        ("recipe.sub_rounds", 65, ["recipe.sub_rounds = '65'", "at most 64"]),
        ("members", [], ["members = '[]'", "Remedy: list from 1 to 1024 members"]),
        ("members.3", member(3, name="n1"), ["2 members share the name n1", "Remedy: list", "each with its own name"]),
        ("members.3", member(1, name="other", address="a:1"), ["2 members share the public_key", "Remedy: "]),
        ("members.0.name", "Ann", ["members.0.name = 'Ann'", "Remedy: use lower-case letters"]),
        ("members.0.address", "h:65536", ["members.0.address = 'h:65536'", "at most 65535", "host:port"]),
        ("members.0.public_key", "0" * 63, ["members.0.public_key = '000", "Remedy: copy the 64 hexadecimal digits"]),
        ("members.0.public_key", "0" * 64, ["members.0.certificate", "another key than public_key", "copy the PEM"]),
        ("members.0.certificate", KEYS[1].certificate("n0"), ["members.0.certificate", "another key", "copy the PEM"]),
        ("members.0.certificate", "none", ["members.0.certificate = 'none'", "Remedy: copy the PEM text"]),
    ],
)
def test_mistake_is_rejected_with_key_value_reason_and_remedy(tmp_path, path, value, wanted):
    message = error_of(tmp_path, changed(path, value))
    for part in wanted:
        assert part in message
    assert len(message) < 1000


def test_weights_by_samples_need_nodes_that_take_steps_of_their_own(tmp_path):
    weighted = changed("training.average_samples", 100)
    assert check(Genesis, weighted, "test").training.average_samples == 100
    weighted["recipe"]["name"] = "resam"
    message = error_of(tmp_path, weighted)
    assert "--average-samples 100: nodes of resam agree on gradients" in message
    assert "Remedy: choose a --recipe that exchanges models (dsgd, trimmed, " in message


def test_privacy_has_defaults_that_count(tmp_path):
    values = changed("training.privacy", 4.0)
    training = check(Genesis, values, "test").training
    assert (training.delta, training.clip_samples) == (1e-5, 1.0)
    own = {**values, "training": {**values["training"], "delta": 1e-6, "clip_samples": 0.5}}
    assert (check(Genesis, own, "test").training.delta, network(own)) != (1e-5, network(values))
    assert "Remedy: add --privacy EPSILON, or leave --delta out" in error_of(tmp_path, changed("training.delta", 1e-6))
    values["recipe"]["name"] = "jungle-rb"
    assert "the batches of jungle-rb grow" in error_of(tmp_path, values)


def test_circles_need_a_deal(tmp_path):
    values = changed("recipe", {"name": "circles", "circle": 8})
    values["members"] = [member(i) for i in range(10)]
    assert "no deal. Remedy: make the genesis with `p2pnode genesis new`, which draws it" in error_of(tmp_path, values)
    assert Genesis.checked({**values, "deal": "0" * 64}, "test").resolved_recipe.circle.n == 9


def test_slices_leave_steps_with_gradients(tmp_path):
    values = changed("recipe.slices", 10)
    values["training"]["steps"] = 10
    assert "slices = 10: the last 10 steps take no gradient, so a run of 10 learns" in error_of(tmp_path, values)


def test_proximal_term_needs_several_local_steps(tmp_path):
    message = error_of(tmp_path, values := changed("training.proximal", 0.1))
    assert "--proximal 0.1: it acts from the second local step on" in message
    assert "Remedy: choose more --local-steps" in message
    values["recipe"]["local_steps"] = 2
    assert Genesis.checked(values, "test").training.proximal == 0.1


@pytest.mark.parametrize(("key", "known"), [("name", RECIPES), ("broadcast", BROADCASTS)])
def test_remedy_lists_all_choices(key, known):
    described = RecipeSettings.model_fields[key].description.removeprefix("choose one of ")
    assert described.split(", ") == list(known)


def test_certificate_of_unknown_kind_is_rejected(tmp_path):
    body = bytearray(certificate_der(VALUES["members"][0]["certificate"]))
    ed25519 = bytes.fromhex("2b6570")
    body[body.index(ed25519, body.index(ed25519) + 1) + 2] ^= 1  # the second is the key's
    pem = f"-----BEGIN CERTIFICATE-----\n{base64.b64encode(body).decode()}\n-----END CERTIFICATE-----\n"
    assert "members.0.certificate" in error_of(tmp_path, changed("members.0.certificate", pem))


@pytest.mark.parametrize("text", ["", "{", "[]", "null", "1" * 5000, "[" * 10**5, '{"a":' * 10**5, "\x00", "{'f': 1}"])
def test_file_without_a_json_object_is_rejected(tmp_path, text):
    assert "not JSON" in error_of(tmp_path, text) or "not a JSON object" in error_of(tmp_path, text)


def test_unreadable_file_is_rejected(tmp_path):
    path = tmp_path / "genesis.json"
    with raises("file.unreadable", match=r"No such file or directory.*`p2pnode init`"):
        Genesis.load(path)
    path.write_bytes(b"\xff\xfe\xfd")
    with raises("file.not-json"):
        Genesis.load(path)
    with raises("file.unreadable", match="Is a directory"):
        Genesis.load(tmp_path)
