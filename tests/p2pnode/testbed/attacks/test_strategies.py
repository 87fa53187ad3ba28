"""Attacks by name: parsing, false vectors, plug-ins and the user's own code."""

import math

import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.registry import (
    ALIASES,
    ATTACKS,
    BACKDOORS,
    ON_THE_PROTOCOL,
    ON_VECTORS,
    PARAMETERS,
    PLUGINS,
    POISONS,
    Attack,
    check_attacks,
    known_attacks,
    parse,
)
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext, paper_z
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

pytestmark = pytest.mark.long


HONEST = torch.tensor([[1.0, 0.0], [3.0, 4.0]])
MEAN = torch.tensor([2.0, 2.0])


def context(honest=HONEST, rule="trimmed-mean", **known):
    known = {"own": honest[0], "generator": torch.Generator().manual_seed(0)} | known
    n = len(honest) + 2
    return AttackContext(honest, tuple(range(len(honest))), Slot(4), n, 1, 1, rule, **known)


def compute(attack, honest=HONEST, **known):
    return strategy_of(parse(attack)).compute(context(honest, **known))


@pytest.mark.parametrize(
    ("text", "attack"),
    [
        ("alie", Attack("alie", 1.5)),
        ("ALIE = 0.3", Attack("alie", 0.3)),
        ("a_little is enough=Paper", Attack("alie", "paper")),
        ("empire=search", Attack("ipm", "search")),
        ("fall-of-empires", Attack("ipm", 0.1)),
        ("inner_product=0", Attack("ipm", 0.0)),
        ("sign_flip", Attack("sign-flip")),
        ("gaussian=1e-3", Attack("random", 1e-3)),
        ("mimic", Attack("mimic", "auto")),
        ("selective silence", Attack("selective")),
        ("strongest = alie=2 + sign-flip", Attack("strongest", among=(Attack("alie", 2.0), Attack("sign-flip")))),
        ("strongest", parse("strongest=alie=search+ipm=search+sign-flip+anti-elimination")),
    ],
)
def test_names_and_parameters_are_parsed(text, attack):
    assert parse(text) == attack


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("SignFlipping", ["did you mean 'sign-flipping'?"]),
        ("ali", ["attack = 'ali'", "did you mean 'alie'?", "choose from alie, ipm"]),
        ("", ["attack = ''", "choose from alie"]),
        ("worst", ["only an experiment can search"]),
        ("alie=", ["'' is no parameter of alie", "Remedy: choose a number (z", "default 1.5", "or search"]),
        ("ipm=-1", ["'-1' is no parameter", "a number from 0"]),
        ("alie=nan", ["'nan' is no parameter"]),
        ("huge=inf", ["'inf' is no parameter"]),
        ("ipm=paper", ["'paper' is no parameter of ipm", "or search"]),
        ("stale=1.5", ["no parameter of stale", "a whole number from 1"]),
        ("mimic=0", ["a whole number from 1"]),
        ("silent=1", ["silent takes no parameter", "Remedy: write silent alone"]),
        ("strongest=alie+dissensus", ["does not choose from dissensus", "Remedy: join some of alie, ipm"]),
        ("strongest=strongest", ["does not choose from strongest"]),
        ("strongest=", ["attack = ''"]),
        ("poison=1.5", ["no parameter of poison", "from 0 to 1"]),
    ],
)
def test_errors_name_the_cause_and_a_remedy(text, parts):
    with pytest.raises(ConfigError) as refusal:
        check_attacks(["alie", text])
    assert all(part in str(refusal.value) for part in [*parts, "Remedy: "])


def test_every_attack_has_one_kind():
    assert set(ATTACKS) == set(ON_VECTORS) | ON_THE_PROTOCOL | {"label-flip", *POISONS, "false-statistics"}
    assert not set(ON_VECTORS) & ON_THE_PROTOCOL
    assert set(ALIASES.values()) | set(PARAMETERS) <= set(ATTACKS)
    assert not set(ALIASES) & set(ATTACKS)
    assert [parse(alias).name for alias in ALIASES] == list(ALIASES.values())
    assert [parse(name).name for name in ATTACKS] == list(ATTACKS)
    assert {name for name in ATTACKS if strategy_of(parse(name)) is not None} == set(ON_VECTORS)


@pytest.mark.parametrize("name", ON_VECTORS)
def test_attacks_keep_the_dtype_and_leave_honest_vectors_unchanged(name):
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        honest = torch.randn(9, 5, dtype=dtype).T
        before = honest.clone()
        false = compute(name, honest)
        assert (false.shape, false.dtype) == ((9 + (name == "wrong-length"),), dtype)
        assert torch.equal(compute(name, honest).nan_to_num(), false.nan_to_num()), "the same with the same seed"
        false.zero_()
        assert torch.equal(honest, before)


@pytest.mark.parametrize(
    ("attack", "expected"),
    [
        ("alie", MEAN - 1.5 * torch.tensor([1.0, 2.0])),
        ("alie=2", MEAN - 2 * torch.tensor([1.0, 2.0])),
        ("alie=-2", MEAN + 2 * torch.tensor([1.0, 2.0])),
        ("alie=paper", MEAN - paper_z(4, 1) * torch.tensor([1.0, 2.0])),
        ("ipm", -0.1 * MEAN),
        ("ipm=10", -10 * MEAN),
        ("sign-flip", -MEAN),
        ("mimic", HONEST[0]),
        ("zero", torch.zeros(2)),
        ("huge=7", torch.full((2,), 7.0)),
        ("inf", torch.full((2,), torch.inf)),
        ("dissensus", MEAN),
        ("stale", HONEST[0]),
        ("backdoor=3", MEAN + 3 * (HONEST[0] - MEAN)),
        ("wrong-length", torch.tensor([1.0, 0.0, 1.0])),
    ],
)
def test_parameters_change_the_false_vector(attack, expected):
    assert compute(attack).tolist() == pytest.approx(expected.tolist())
    assert compute("random=0.5", torch.zeros(1, 9000)).std().item() == pytest.approx(0.5, rel=0.1)


def test_only_dissensus_computes_one_vector_per_peer():
    # Three honest members of four, two of them known: 1.5 · 3/1 times the way to their mean.
    assert compute("dissensus", target=0).tolist() == pytest.approx((HONEST[0] - 4.5 * (MEAN - HONEST[0])).tolist())
    assert compute("dissensus=0", target=1).tolist() == HONEST[1].tolist()
    strategies = {name: strategy_of(parse(name)) for name in ON_VECTORS}
    assert {name for name, strategy in strategies.items() if strategy.to_each} == {"dissensus"}
    assert {name for name, strategy in strategies.items() if strategy.wants_own} == {
        "stale",
        "wrong-length",
        *BACKDOORS,
        "ascent",
        "climb",
        "false-alarms",
        "false-labels",
        "erase-class",
    }


@pytest.mark.parametrize("rule", ["trimmed-mean", "nearest-neighbour"])
def test_strongest_chooses_from_its_candidates(rule):
    honest = torch.randn(5, 20, generator=torch.Generator().manual_seed(1))
    candidates = [compute(name, honest, rule=rule) for name in ("zero", "alie", "huge")]
    assert any(torch.equal(compute("strongest=zero+alie+huge", honest, rule=rule), one) for one in candidates)
    assert torch.equal(compute("strongest=zero", honest, rule=rule), candidates[0])


def test_each_node_has_its_own_memory():
    one, other = (strategy_of(parse("stale=1")) for _ in range(2))
    first, second = context(), context(own=HONEST[1])
    assert one.compute(first).tolist() == one.compute(second).tolist() == [1, 0]
    assert other.compute(second).tolist() == [3, 4]


@pytest.fixture
def jester(tmp_path, monkeypatch):
    """A distribution with valid and broken attacks."""
    info = tmp_path / "jester-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: jester\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(
        f"[{PLUGINS}]\ntwice = jester_attacks:twice\nshort = jester_attacks:short\nword = jester_attacks:word\n"
        "number = jester_attacks:number\ngone = jester_gone:gone\nalie = jester_attacks:twice\n"
    )
    (tmp_path / "jester_attacks.py").write_text(
        "def twice(context): return 2 * context.honest.mean(dim=0)\n"
        "def short(context): return context.honest[0, :1]\n"
        "def word(context): return 'boo'\n"
        "number = 7\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    discover.cache_clear()
    yield
    discover.cache_clear()


@pytest.mark.usefixtures("jester")
def test_plug_in_adds_an_attack_but_replaces_none():
    assert parse(" twice ") == Attack("twice")
    assert compute("twice").tolist() == [4, 4]
    assert compute("alie").tolist() == pytest.approx([0.5, -1.0])
    assert known_attacks()["twice"] == "a plug-in of jester 1.0"
    assert list(known_attacks())[-1] == list(ATTACKS)[-1]
    with raises("attack.unknown", match=r"'twice'\?.*; twice.*jester 1.0"):
        parse("twic")
    with raises("attack.unexpected-parameter", match="twice"):
        parse("twice=2")


@pytest.mark.usefixtures("jester")
@pytest.mark.parametrize(
    ("name", "code", "named"),
    [
        ("gone", "plugin.import-failed", "No module named 'jester_gone'"),
        ("number", "attack.invalid-plugin", "AttackContext"),
        ("short", "attack.invalid-result", r"torch.float32, \(1,\).*torch.float32, \(2,\)"),
        ("word", "attack.invalid-result", r"\bstr\b"),
    ],
)
def test_broken_plug_in_is_reported_when_it_is_used(name, code, named):
    check_attacks([name, "alie"])
    assert math.isfinite(compute("alie").sum())
    with raises(code, match=f"{named}.*Remedy: .*jester 1.0"):
        compute(name)


OWN = """
def twice(context): return 2 * context.honest.mean(dim=0)
def short(context): return context.honest[0, :1]
number = 7
"""


@pytest.fixture
def own_code(tmp_path):
    (tmp_path / "Own_attacks=1.py").write_text(OWN)
    return f"{tmp_path}/Own_attacks=1.py"


@pytest.mark.usefixtures("modules_as_before")
def test_own_code_is_an_attack(own_code):
    check_attacks([f" {own_code}:twice", "alie"])
    assert parse(f" {own_code}:twice ") == Attack(f"{own_code}:twice")
    assert compute(f"{own_code}:twice").tolist() == [4, 4]


@pytest.mark.usefixtures("modules_as_before")
def test_parsing_does_not_run_own_code(tmp_path):
    (tmp_path / "bomb.py").write_text("1 / 0\n")
    assert parse(f"{tmp_path}/bomb.py:x") == Attack(f"{tmp_path}/bomb.py:x")
    with raises("user-code.import-failed", match="attack = .*bomb.py .*ZeroDivisionError"):
        check_attacks([f"{tmp_path}/bomb.py:x"])


@pytest.mark.usefixtures("modules_as_before")
@pytest.mark.parametrize(
    ("name", "code", "named"),
    [
        ("number", "attack.not-callable", ": 7 .*AttackContext"),
        ("nobody", "user-code.name-not-found", " nobody"),
        ("twice=2", "user-code.invalid-reference", "twice=2"),
    ],
)
def test_unusable_own_code_is_refused(own_code, name, code, named):
    with raises(code, match=f"attack = .*{named}"):
        check_attacks([f"{own_code}:{name}"])


@pytest.mark.usefixtures("modules_as_before")
def test_wrong_result_of_own_code_is_reported(own_code):
    with raises("attack.invalid-result", match=r"torch.float32, \(1,\).*torch.float32, \(2,\)"):
        compute(f"{own_code}:short")
