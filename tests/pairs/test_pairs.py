"""A sample of `scripts/soak pairs`, and faults that its judges must notice."""

import random
from dataclasses import replace

import pytest
from typer.main import get_command

from p2pnode import cli
from p2pnode.config.settings.declaration import Need
from p2pnode.config.settings.table import OPTIONS
from tests.pairs.creation import Creation
from tests.pairs.factors import FACTORS, KINDS, NOT_VARIED, RECIPES, flag, row_of, write_inputs
from tests.pairs.runs import Run, pack, shrunk
from tests.pairs.search import Search

pytestmark = pytest.mark.long


def named(*names):
    return [one for one in FACTORS if one[0] in names]


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    write_inputs(folder := tmp_path_factory.mktemp("pairs"))
    return folder


@pytest.fixture
def creation(inputs, warm):
    return Creation(inputs)


def test_every_setting_has_a_value_to_try():
    assert [name for name, value in FACTORS if value is None] == []


def test_every_option_of_the_testnet_is_varied_or_has_a_reason():
    flags = {one.opts[0] for one in get_command(cli.app).commands["testnet"].params}
    known = [*dict(FACTORS), "recipe", *(name for names in NOT_VARIED.values() for name in names)]
    assert flags == set(map(flag, known))


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_each_setting_and_some_pairs_are_accepted_or_truly_refused(creation, kind):
    alone = [creation.completed(row_of(kind, recipe, one)) for recipe in RECIPES for one in named(*OPTIONS)]
    pairs = creation.pairs(kind, None, random.Random(kind).sample(FACTORS, 14))
    assert list(map(str, creation.violations)) == []
    assert any(alone)
    assert not all(alone)
    assert any(len(chosen) == 2 for chosen in pairs)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "recipe", "names"),
    [
        ("task", "trimmed", ("certify", "slices", "wire", "delta", "relay", "clip")),
        ("table", "consensus", ("secure_aggregation", "overlap", "keep_best", "balance", "model")),
    ],
)
def test_packed_pairs_end_with_one_certified_model(tmp_path, forks, warm, kind, recipe, names):
    search = Search(tmp_path, forks, named(*names))
    search.run(["runs"], [kind], [recipe], random.Random(0))
    assert list(map(str, search.violations)) == []
    assert search.testnets.count == 1


def test_setting_changes_the_model(tmp_path, forks, warm):
    search = Search(tmp_path, forks, [])
    assert "model" in search.effects.check("task", "consensus", *named("proximal"))


@pytest.mark.parametrize(
    ("need", "verdict"),
    [
        (Need("false", lambda _: False, "--privacy forbids it"), "blames --privacy"),
        (Need("false", lambda _: False, "it is alone", ("add --expel",)), "'add --expel' does not help"),
        (Need("false", lambda c: 1 / 0, "it is alone"), "crash: ZeroDivisionError"),
    ],
)
def test_false_refusal_is_noticed(creation, monkeypatch, need, verdict):
    entry = OPTIONS["clip"]
    monkeypatch.setitem(vars(entry), "setting", replace(entry.setting, needs=(need,)))
    assert creation.completed(row_of("task", "trimmed", *named("clip"))) is None
    assert verdict in creation.violations[0].about


def test_failed_row_shrinks_to_its_pair(creation):
    accepted = creation.pairs("task", "trimmed", named("seed", "wire", "slices", "clip", "lr", "rule", "certify"))
    row = pack(creation, accepted, [], random.Random(0))
    _, kept = shrunk(creation, lambda one: Run("fails" * ({"wire", "lr"} <= one.keys())), row, "fails")
    assert kept == named("wire", "lr")
