"""A file of perturbations is read or refused with a remedy, a draw fits its network, and the verdict misses nothing."""

import tomllib
from dataclasses import replace
from typing import get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.perturbations import (
    DRAWN,
    DRAWN_S,
    Kind,
    Perturbation,
    Perturbations,
    Recovery,
    Split,
    TestnetTopology,
    draw,
    verdict,
)
from p2pnode.testbed.testnet.processes import ProcessProvider
from tests.raising import raises

HONEST = ("node0", "node1", "node2", "node3", "node4", "node5")
NET = TestnetTopology(HONEST, ("node6",), f=2, steps=100, engine="netns", faults=NetnsProvider.faults)
LOOPBACK = replace(NET, engine="processes", faults=ProcessProvider.faults)

EVERYTHING = """
recover_s = 7.5

[[perturbation]]
kind = "kill"
nodes = ["node0", "node6"]
at_step = 10
for_s = 2

[[perturbation]]
kind = "slow"
nodes = ["node1"]
at_s = 0
for_s = 1.5
megabits = 0.5

[[perturbation]]
kind = "partition"
nodes = ["node0", "node1", "node2"]
at_step = 40
for_s = 0.0

[[perturbation]]
kind = "liar"
nodes = ["node5"]
at_step = 99
"""


def load(tmp_path, text):
    file = tmp_path / "p.toml"
    file.write_text(text)
    return Perturbations.load(file)


def test_file_survives_a_round_trip(tmp_path):
    planned = load(tmp_path, EVERYTHING).checked(NET, "p.toml")
    assert planned.recover_s == 7.5
    assert [one.kind for one in planned.perturbation] == ["kill", "slow", "partition", "liar"]
    assert planned.perturbation[0] == Perturbation(kind="kill", nodes=("node0", "node6"), at_step=10, for_s=2.0)
    assert load(tmp_path, planned.toml()) == planned


def table(text, *changes):
    for old, new in changes:
        text = text.replace(old, new, 1)
    return f"[[perturbation]]\n{text}\n"


KILL = 'kind = "kill"\nnodes = ["node0"]\nat_step = 10\nfor_s = 1'
LIAR = 'kind = "liar"\nnodes = ["node0"]\nat_step = 10'
ALL = ", ".join(f'"{name}"' for name in NET.names)


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "code", "named"),
    [
        ("", "settings.invalid", r"p.toml: perturbation: it is missing.*\[\[perturbation\]\]"),
        ("recover_s = 0\n" + table(KILL), "settings.invalid", "recover_s: .*Remedy: .*seconds"),
        (table(KILL) + "[", "file.not-toml", "p.toml: "),
        (
            table(KILL, ("kill", "krill")),
            "settings.invalid",
            "0.kind: .*kill.*restart.*Remedy: ",
        ),
        (table(KILL + "\nforce = 3"), "settings.invalid", "0.force: "),
        (table(KILL, ('["node0"]', "[]")), "settings.invalid", "0.nodes.*Remedy: .*names"),
        (table(KILL, ("10", "0")), "settings.invalid", "0.at_step.*Remedy: .*step"),
        (table(KILL, ("node0", "node7")), "perturbation.unknown-node", "0.nodes: .*'node7'"),
        (table(KILL, ('"node0"', '"node0", "node0"')), "perturbation.repeated-node", None),
        (table(KILL + "\nat_s = 1"), "perturbation.needs-one-start", "at_step: "),
        (table(KILL, ("at_step = 10", "")), "perturbation.needs-one-start", "at_step: "),
        (table(KILL) + table(KILL, ("10", "100")), "perturbation.starts-too-late", "1.at_step: 100 .* 100"),
        (table(KILL, ("for_s = 1", "")), "perturbation.no-duration", "for_s: "),
        (table(KILL + "\nmegabits = 1"), "perturbation.misplaced-rate", "megabits: .*slow"),
        (table(KILL, ("kill", "slow")), "perturbation.misplaced-rate", "megabits: .*slow"),
        (
            table(KILL, ("kill", "partition"), ('"node0"', ALL)),
            "perturbation.empty-side",
            None,
        ),
        (table(LIAR + "\nfor_s = 1"), "perturbation.unexpected-duration", "for_s: "),
        (table(LIAR, ("node0", "node6")), "perturbation.already-byzantine", "node6"),
        (table(LIAR) + table(LIAR), "perturbation.already-byzantine", "node0"),
        (table(LIAR) + table(LIAR, ("0", "1")), "perturbation.byzantine-above-f", "nodes: 3 .*f = 2"),
    ],
)
def test_mistake_is_refused_with_key_cause_and_remedy(tmp_path, text, code, named):
    with raises(code, match=named) as refusal:
        load(tmp_path, text).checked(NET, "p")
    assert refusal.value.remedy


def test_missing_file_is_refused(tmp_path):
    with raises("file.unreadable", match="none.toml: No such file.*random"):
        Perturbations.load(tmp_path / "none.toml")


@pytest.mark.parametrize("kind", ["disconnect", "partition", "slow"])
def test_engine_that_cannot_inject_a_fault_names_one_that_can(tmp_path, kind):
    text = table(KILL + ("\nmegabits = 1" if kind == "slow" else ""), ("kill", kind))
    assert load(tmp_path, text).checked(NET, "p")
    with raises("perturbation.unsupported-by-engine", match=f"0.kind: --engine processes .*{kind}.*netns"):
        load(tmp_path, text).checked(LOOPBACK, "p")


@pytest.mark.long
@settings(max_examples=200)
@given(
    st.integers(0, 2**31), st.integers(3, 9), st.integers(0, 2), st.integers(2, 200), st.sampled_from([NET, LOOPBACK])
)
def test_draw_follows_from_its_seed_fits_the_network_and_survives_its_file(seed, nodes, byzantine, steps, net):
    names = tuple(f"node{i}" for i in range(nodes))
    net = replace(net, honest=names[: nodes - byzantine], byzantine=names[nodes - byzantine :], steps=steps)
    drawn = draw(seed, net)
    assert drawn == draw(seed, net) == drawn.checked(net, "drawn")
    assert Perturbations.model_validate(tomllib.loads(drawn.toml())) == drawn
    assert min(DRAWN[0], steps - 1) <= len(drawn.perturbation) <= DRAWN[1]
    moments = [one.at_step for one in drawn.perturbation]
    assert moments == sorted(set(moments))
    assert all(one.for_s is None or DRAWN_S[0] <= one.for_s <= DRAWN_S[1] for one in drawn.perturbation)
    assert len(draw(seed, net, 50).perturbation) == min(50, steps - 1)


def test_every_possible_kind_is_drawn_and_seeds_differ():
    drawn = [draw(seed, NET) for seed in range(60)]
    assert {one.kind for each in drawn for one in each.perturbation} == set(get_args(Kind))
    assert any(one.nodes == NET.names for each in drawn for one in each.perturbation if one.kind == "kill")
    assert len({each.toml() for each in drawn}) == 60
    without_spare = [draw(seed, replace(LOOPBACK, f=1)) for seed in range(60)]
    assert {one.kind for each in without_spare for one in each.perturbation} == set(ProcessProvider.faults) - {"liar"}


def test_no_kind_repeats_before_all_were_drawn():
    for seed in range(10):
        assert sorted(one.kind for one in draw(seed, NET, len(NET.faults)).perturbation) == sorted(NET.faults)


def test_drawn_limit_includes_the_slack():
    assert (draw(0, NET).recover_s, draw(0, replace(NET, slack_s=10.0)).recover_s) == (10.0, 20.0)


PLANNED = Perturbations.model_validate(tomllib.loads(EVERYTHING))
GOOD = Recovery(0.5, 7.5)
KEPT = [GOOD, GOOD, replace(GOOD, split=Split((3, 4), 5, ())), GOOD]


def judge(recovered=KEPT, accused=("node5", "node6"), disagreement=0.09):
    return verdict(PLANNED, recovered, accused, ("node5", "node6"), disagreement)


def test_kept_guarantees_are_no_failures():
    assert judge() == judge(accused=()) == []
    assert judge([GOOD] * 4, disagreement=1.0) == [], "models may differ if the network was never split"


@pytest.mark.parametrize(
    ("broken", "failure"),
    [
        (
            {"recovered": [Recovery(0.5, None, ("node0", "node3")), *KEPT[1:]]},
            "kill of node0, node6: node0, node3 did not step again within 7.5 s",
        ),
        ({"recovered": [replace(GOOD, lost=("lost",)), *KEPT[1:]]}, "kill of node0, node6: lost"),
        (
            {"recovered": [*KEPT[:2], replace(GOOD, split=Split((3, 4), 5, ("node4",))), GOOD]},
            "partition of node0, node1, node2: node4 stepped without a quorum",
        ),
        (
            {"recovered": KEPT[:3]},
            "liar of node5: the network finished before it started. Remedy: start it earlier, or train longer",
        ),
        ({"disagreement": 0.11}, "the nodes' models diverged: they disagree by 0.1100"),
        ({"accused": ("node6", "node1")}, "node1 is accused, and was honest"),
    ],
)
def test_broken_guarantee_is_a_failure(broken, failure):
    assert judge(**broken) == [failure]
