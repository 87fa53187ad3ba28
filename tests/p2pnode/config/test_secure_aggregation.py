import json

import pytest
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.config.changes import ChangeDocument, expulsion, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import build_recipe
from p2pnode.config.secure_aggregation import collusion_limit, collusion_note
from p2pnode.config.site.disclosure import disclosures
from p2pnode.masking.scheme import Scheme
from p2pnode.protocols.committee import Committee
from tests.loopback import found_network
from tests.raising import raises

MASKED = {"name": "consensus", "secure_aggregation": True}


@pytest.mark.parametrize(
    ("n", "f", "t"),
    [(3, 0, 1), (9, 0, 1), (5, 1, 1), (7, 2, 1), (9, 2, 2), (13, 3, 2), (13, 4, 1), (14, 4, 2), (25, 8, 1)],
)
def test_collusion_is_f_as_far_as_the_members_allow(n, f, t):
    assert build_recipe("consensus", Committee(n, f), secure_aggregation=True).collusion == t
    assert (collusion_note(f, t) is not None) == (t < f)


def test_settings_allow_exactly_what_the_scheme_covers():
    for n, f in ((size, f) for size in range(1, 30) for f in range((size + 2) // 3)):
        most = collusion_limit(Committee(n, f))
        assert all(Scheme(n, f, t, 1) for t in range(1, most + 1))
        with pytest.raises(ValueError, match=r"masks need|sets of t"):
            Scheme(n, f, most + 1, 1)


@pytest.mark.parametrize(
    ("n", "f", "options", "code", "words"),
    [
        (
            2,
            0,
            {},
            "conflict.secure-aggregation.members",
            "^--secure-aggregation: .* needs 3 members.*Remedy: add members, or leave --secure-agg",
        ),
        (3, 1, {}, "conflict.secure-aggregation.members", "needs 5 members, and there are 3"),
        (
            4,
            1,
            {},
            "conflict.secure-aggregation.members",
            "needs 5 members, and there are 4. Remedy: add members, or choose f = 0",
        ),
        (7, 2, {"collusion": 2}, "conflict.secure-aggregation.members", "or choose f = 1, or choose --collusion 1"),
        (13, 3, {"collusion": 3}, "conflict.collusion.sets", "286 sets.*choose --collusion 2"),
        (
            13,
            4,
            {"collusion": 2},
            "conflict.secure-aggregation.members",
            "needs 14 members.*or choose f = 3, or choose --collusion 1",
        ),
        (5, 1, {"rule": "median"}, "conflict.rule.masks", "--rule median: .*Remedy"),
        (5, 1, {"codec": "int8"}, "conflict.codec.masks", "--codec int8: .*Remedy"),
        (5, 1, {"secure_aggregation": False, "collusion": 1}, "conflict.collusion.masks", "--collusion 1: .*Remedy"),
        (5, 1, {"name": "trimmed"}, "conflict.secure-aggregation.rounds", "choose --recipe consensus"),
    ],
)
def test_refusal_names_the_remedy(n, f, options, code, words):
    with raises(code, match=words):
        build_recipe(committee=Committee(n, f), **MASKED | options)


def test_genesis_without_masks_has_neither_key(tmp_path):
    genesis, _ = found_network(tmp_path, 3, recipe={"name": "consensus"})
    assert {"secure_aggregation", "collusion"}.isdisjoint(json.loads(genesis.text)["recipe"])


@pytest.mark.parametrize("stated", [True, False])
def test_change_of_members_never_lowers_the_collusion(tmp_path, stated):
    genesis, _ = found_network(tmp_path, 9, 2, recipe=MASKED)
    assert genesis.recipe.collusion == 2
    if not stated:
        genesis = genesis.model_copy(update={"recipe": genesis.recipe.model_copy(update={"collusion": None})})
    with raises("conflict.secure-aggregation.members", match=r"2 members .*f = 2"):
        next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), remove=("node0",)), 1)
    assert next_genesis(genesis, expulsion(genesis, "node0"), 1).resolved_recipe.collusion == 2


def test_owner_learns_what_stays_readable(tmp_path):
    addresses = [f"--address=site{i}=127.0.0.1:{7000 + i}" for i in range(3)]
    assert (
        CliRunner()
        .invoke(app, ["init", str(tmp_path), "--recipe=consensus", "--secure-aggregation", *addresses])
        .exit_code
        == 0
    )
    genesis = Genesis.load(tmp_path / "genesis.json")
    told = {one.topic: one.text for one in disclosures(genesis)}
    assert "Any 2 members together can read it" in told["updates"]
    assert "BatchNorm" in told["not masked"]
    assert "steps" not in told["counts"]
