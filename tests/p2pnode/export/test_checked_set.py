"""A certificate names who was left out, and `verify-model` accepts only the whole set of exactly its model."""

import json
import shutil

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.leave_one_out import without
from p2pnode.errors import ConfigError
from p2pnode.export.checked_set import checked_set
from p2pnode.export.contributions import Contributions
from p2pnode.export.set_files import model_without, set_beside
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside, record_beside, verify_model
from p2pnode.training.parameters import weights
from tests.model_sets import network, with_steps, write_set, write_signed
from tests.raising import raises

pytestmark = pytest.mark.long


MAIN = network()


def layer():
    return nn.Linear(2, 3)


@pytest.fixture
def model(tmp_path):
    torch.manual_seed(0)
    write_set(path := tmp_path / "m.safetensors", MAIN, layer)
    MAIN.save(tmp_path / "genesis.json")
    return path


def verify(call, model, *more):
    code, out, _ = call("verify-model", model, "--genesis", model.with_name("genesis.json"), "--json", *more)
    return code, json.loads(out)


def restate(model, **stated):
    proof = Certificate.load(beside(model))
    left_out = proof.left_out.model_copy(update=stated) if stated else None
    proof.model_copy(update={"left_out": left_out}).save(beside(model))


def test_only_the_certificate_of_a_model_without_a_site_names_that_site(model):
    main, other = (json.loads(beside(one).read_text()) for one in (model, model_without(model, "b")))
    assert (main["version"], list(main)) == (2, ["version", "network", "manifest", "signatures", "changes"])
    assert (other["version"], other["left_out"]) == (2, {"member": "b", "main": MAIN.network.hex(), "steps": 30})


def test_command_takes_no_model_for_another_one_of_its_set(call, model):
    for file, more in (
        (model_without(model, "b"), ()),
        (model_without(model, "b"), ("--without=c",)),
        (model, ("--without=b",)),
    ):
        code, out, _ = call("verify-model", file, "--genesis", model.with_name("genesis.json"), "--json", *more)
        assert (code, "certificate.other-left-out" in out) == (1, True)


def test_command_says_who_was_left_out(call, model):
    words = "verify-model", model_without(model, "b"), "--genesis", model.with_name("genesis.json"), "--without=b"
    code, out, _ = call(*words)
    assert (code, "left out b: this is not the network's model" in out) == (0, True)
    assert json.loads(call(*words, "--json")[1])["left_out"] == "b"
    assert "left_out" not in verify(call, model)[1]


def test_model_without_a_site_verifies_by_any_genesis_of_its_run_or_main_run_after_early_stops(tmp_path):
    first = network(stop_after=2)
    last, of_main = with_steps(first, 12)
    begun = without(last, "c")
    ended, own = with_steps(begun, 17)
    file = write_signed(tmp_path / "m", ended, layer(), changes=of_main | own)
    for genesis in (first, last, begun, ended):
        found = verify_model(file, genesis)
        assert (found.left_out, found.main_network) == ("c", last.network.hex())
        assert (found.step, found.planned_steps) == (17, 30)
    for genesis in (without(last, "d"), network(stop_after=3)):
        with raises("certificate.other-network", NotCertified):
            verify_model(file, genesis)


@pytest.mark.parametrize("genesis", [MAIN, without(MAIN, "b"), without(MAIN, "c")], ids=["main", "own", "other"])
@pytest.mark.parametrize("stated", [{}, {"member": "c"}, {"member": "z"}, {"steps": 31}, {"main": "0" * 64}], ids=str)
def test_certificate_cannot_hide_or_change_who_was_left_out(model, genesis, stated):
    restate(file := model_without(model, "b"), **stated)
    with pytest.raises(NotCertified):
        verify_model(file, genesis)


def test_networks_model_cannot_pass_for_one_without_a_site(model):
    stated = Certificate.load(beside(model_without(model, "b"))).left_out
    proof = Certificate.load(beside(model))
    for hashed in (MAIN, without(MAIN, "b")):
        proof.model_copy(update={"left_out": stated, "network": hashed.network.hex()}).save(beside(model))
        with pytest.raises(NotCertified):
            verify_model(model, MAIN)


def test_whole_set_is_accepted(call, model):
    code, result = verify(call, model)
    assert (code, result["set"]["complete"]) == (0, True)
    assert {name: one["left_out"] for name, one in result["set"]["valid"].items()} == {name: name for name in "abcd"}


def test_command_shows_who_counted_in_each_model_of_a_set(call, model):
    proof = Certificate.load(beside(file := model_without(model, "b")))
    members = {name: {"counted": 30 * (name in "ad"), "eligible": 30, "weight": None} for name in "abcd"}
    stated = {"network": proof.network, "model": proof.manifest.digest.hex(), "stated_by": "a", "left_out": "b"}
    stated |= {"unit": "round", "rounds": 30, "seen": [[1, 30]], "aggregations": 30, "missed": 0, "members": members}
    Contributions(**stated, masked=False, by_samples=False).save(record_beside(file))
    valid = verify(call, model)[1]["set"]["valid"]
    assert (valid["a"]["contributions"], valid["b"]["contributions"]["rarely_counted"]) == (None, ["c"])
    out = call("verify-model", model, "--genesis", model.with_name("genesis.json"))[1]
    assert "counted  without a: unknown" in out
    assert "without b: of 30 rounds, a in 30, c in 0, d in 30\n" in out
    assert "warning  without b: c counted in none of 30 rounds" in out


def copy(source, target):
    shutil.copy(source, target)
    shutil.copy(beside(source), beside(target))


def swap(one, other):
    copy(one, kept := one.with_name("kept"))
    copy(other, one)
    copy(kept, other)


def tamper(model):
    tensors, metadata = weights.read(file := model_without(model, "b"))
    weights.write_tensors(file, tensors | {"bias": tensors["bias"] + 1e-6}, metadata)


def take_from_a_longer_run(model):
    longer, decision = with_steps(MAIN, 40)
    write_signed(model_without(model, "b"), without(longer, "b"), layer(), changes=decision)


def take_from_another_network(model):
    write_signed(model_without(model, "b"), without(network(seed=1), "b"), layer())


DAMAGE = {
    "missing": (lambda m: model_without(m, "b").unlink(), "acd", "set.incomplete"),
    "left behind": (lambda m: shutil.rmtree(set_beside(m)), "", "set.incomplete"),
    "swapped": (lambda m: swap(model_without(m, "b"), model_without(m, "c")), "ad", "set.wrong-model"),
    "twice": (lambda m: copy(model_without(m, "a"), model_without(m, "b")), "acd", "set.wrong-model"),
    "renamed": (lambda m: model_without(m, "b").rename(model_without(m, "e")), "acd", "set.wrong-model"),
    "one more": (lambda m: copy(model_without(m, "a"), model_without(m, "e")), "abcd", "set.wrong-model"),
    "the main model": (lambda m: copy(m, model_without(m, "b")), "acd", "set.wrong-model"),
    "foreign": (take_from_another_network, "acd", "set.wrong-model"),
    "of a later model": (take_from_a_longer_run, "acd", "set.wrong-model"),
    "cut off": (lambda m: model_without(m, "b").write_bytes(b"\1"), "acd", "model.not-a-model-file"),
    "tampered": (tamper, "acd", None),
    "uncertified": (lambda m: beside(model_without(m, "b")).unlink(), "acd", None),
}
"""Each entry has a change of the set, the models that stay valid, and the error of a reader without the genesis."""


@pytest.mark.parametrize("name", DAMAGE)
def test_damaged_set_fails_and_gives_no_support(call, model, name):
    damage, valid, unsigned_error = DAMAGE[name]
    damage(model)
    code, result = verify(call, model)
    assert (code, result["set"]["complete"], "".join(result["set"]["valid"])) == (1, False, valid)
    code, result = verify(call, model, "--no-set")
    assert (code, result["set"]) == (0, {"checked": False})
    question = model, torch.ones(1, 2), layer()
    with raises("set.incomplete" if unsigned_error == "set.incomplete" else "set.false", NotCertified):
        p2pnode.predict(*question, outputs="logits", genesis=model.with_name("genesis.json"))
    if unsigned_error is not None:
        with raises(unsigned_error, ConfigError):
            p2pnode.predict(*question, outputs="logits")


def test_failure_says_what_holds(call, model):
    tamper(model)
    model_without(model, "d").unlink()
    code, out, err = call("verify-model", model, "--genesis", model.with_name("genesis.json"))
    assert (code, out.startswith("valid"), "--no-set" in err) == (1, True, True)
    assert "2 of the 4 models that each leave a site out are valid, those without a, c\nmissing  without d" in out
    assert "without-b.safetensors: 'bias' has other values" in out


def test_model_without_a_site_cannot_take_the_place_of_the_networks(call, model):
    swap(model, model_without(model, "b"))
    assert verify(call, model)[0] == 1
    with raises("set.wrong-model"):
        p2pnode.predict(model, torch.ones(1, 2), layer(), outputs="logits")


def test_set_that_was_approved_later_is_checked_if_it_is_there_and_must_have_one_plan(call, tmp_path):
    first = network(leave_one_out=False, stop_after=2)
    last, decision = with_steps(first, 12)
    first.save(tmp_path / "genesis.json")
    model = write_signed(tmp_path / "m.safetensors", last, layer(), changes=decision)
    code, result = verify(call, model)
    assert (code, "set" in result) == (0, False)
    for name in "abcd":
        assert name == "a" or verify(call, model)[0] == 1
        write_signed(model_without(model, name), without(last, name, 30), layer())
    assert verify(call, model)[0] == 0
    for steps in (20, 11):
        write_signed(model_without(model, "a"), without(last, "a", steps), layer())
        found = checked_set(model, first)
        assert (found.complete, list(found.valid)) == (False, ["b", "c", "d"])


def test_set_that_agrees_with_itself_must_still_have_this_main_run_and_its_steps(model):
    longer, decision = with_steps(MAIN, 40)
    for main, steps in ((longer, 40), (MAIN, 29)):
        for name in "abcd":
            write_signed(model_without(model, name), without(main, name, steps), layer(), changes=decision)
        found = checked_set(model, MAIN)
        assert (found.valid, len(found.false)) == ({}, 4)
