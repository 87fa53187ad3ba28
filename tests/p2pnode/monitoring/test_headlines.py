"""A view of a network says the most important true thing first."""

import random
from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from p2pnode.monitoring.headlines import STALL_S, Observation, headlines
from tests.made_up import proof
from tests.member_updates import account, book_of, harm, scaled
from tests.p2pnode.monitoring.test_metrics import STATUS
from tests.quotations import assert_quoted


def waiting(name, seconds, *, step=3, deadline=0.25, proofs=(), **missing):
    """Returns the status of a node that has no link to node1, and lacks these parts from its peers."""
    peers = [{"peer": peer, "missing_part": part, "connected": peer != "node1"} for peer, part in missing.items()]
    wait = {"phase_seconds": seconds, "waiting": {"deadline": deadline, "missing": peers}}
    return STATUS | wait | {"name": name, "step": step, "proofs": [*proofs]}


def texts(*nodes):
    return {one["kind"]: one["text"] for one in headlines(nodes)}


@pytest.mark.long
def test_no_proof_hides_a_stall_and_nothing_else_accuses():
    for seed in range(100):
        draw = random.Random(seed)
        names = [f"node{i}" for i in range(draw.choice([2, 5, 64]))]
        liars = names[len(names) - draw.randint(0, len(names) // 3) :]
        statuses = [
            waiting(
                name, draw.choice([0.1, 0.1, 90]), proofs=map(proof, draw.sample(liars, draw.randint(0, len(liars))))
            )
            for name in names
        ]
        found = headlines([Observation.of(status) for status in statuses])
        accused = {one["accused"] for status in statuses for one in status["proofs"]}
        shut_out = {one["accused"] for s in statuses for one in s["proofs"] if one["accused"] != s["name"]}
        is_stalled = any(s["phase_seconds"] > STALL_S and s["name"] not in shut_out for s in statuses)
        assert [one["kind"] for one in found] == ["stalled"] * is_stalled + ["proven"] * bool(accused), seed
        assert sorted(one["accused"] for headline in found for one in headline["proofs"]) == sorted(accused), seed
        assert all(len(one["text"]) < 300 for one in found), seed


def test_stall_is_that_of_the_node_furthest_behind_and_spares_a_peer_that_lacks_only_echoes():
    ahead = waiting("node3", 40, step=4, node0="announcement")
    behind = waiting("node0", 30, node1="announcement", node2="bytes", node3="confirmation")
    assert texts(Observation.of(ahead), Observation.of(behind)) == {
        "stalled": "node0 has waited 30 s at step 3. It has no link to node1. It awaits node2. Likewise node3."
    }


def test_wait_within_the_measured_deadline_is_no_stall():
    assert texts(Observation.of(waiting("node0", 30, deadline=60))) == {}


@pytest.mark.parametrize(
    ("phase", "gradients", "seconds", "hangs", "is_named"),
    [
        ("training", 9, 30, True, True),
        ("training", 9, 30, False, False),
        ("training", 1, 30, True, False),
        ("training", 1, 3600, True, True),
        ("evaluating", 9, 30, True, False),
        ("evaluating", 9, 3600, True, True),
    ],
)
def test_own_code_that_hangs_is_a_stall(phase, gradients, seconds, hangs, is_named):
    work = {"phase": phase, "hangs": hangs, "computing_seconds": seconds, "gradients": gradients, "held_up_by": "it"}
    text = f"At step 3, node0 computes for {seconds} s, gradients: {gradients}; held up by it."
    assert texts(Observation.of(waiting("node0", seconds) | work)) == ({"stalled": text} if is_named else {})
    assert_quoted("docs/reference/node.md", "computes for", text, "(?<=held up by ).*")


def test_write_that_hangs_is_a_stall():
    work = {"phase": "aggregating", "hangs": True, "computing_seconds": None, "held_up_by": "a write"}
    assert texts(Observation.of(waiting("node0", 30) | work)) == {"stalled": "At step 3, node0 is held up by a write."}


def test_finished_node_hides_no_silent_one_unless_that_has_left(tmp_path):
    done, home = Observation("a", finished=True), Home(tmp_path)
    b, c = (Observation.of(waiting(name, 0.1), 600, home) for name in "bc")
    assert texts(done, b, c)["stalled"] == "b has not finished, and has not answered for 600 s. Likewise c."
    assert [*texts(done, Observation.of(b.status, 600, home, ended=True))] == ["finished"]
    assert [*texts(Observation.of(b.status, 600, home, ended=True))] == ["stalled"]


def test_removed_node_is_not_said_to_have_finished():
    removed = Observation.of({**waiting("e", 0.1), "finished": True, "run_state": "removed"})
    assert texts(removed) == {"removed": "The members have removed e before the end of the run."}


def test_old_status_keeps_its_proof_but_not_its_stall():
    silent = Observation.of(waiting("node0", 30, proofs=[proof("node4")]), silent_s=20)
    assert [*texts(silent, Observation.of(waiting("node2", 0.1)))] == ["proven"]
    assert texts(silent)["stalled"] == "No node has answered for 20 s."


def test_member_is_expelled_once_one_node_knows_it():
    nodes = [Observation(f"node{i}", proofs=[proof("node4", expelled=bool(i))]) for i in range(2)]
    assert texts(*nodes)["proven"].endswith("The members have expelled node4.")


def test_proof_of_a_node_in_a_container_gets_the_paths_of_this_machine():
    inside = waiting("node0", 0.1, proofs=[proof("node4", home="/home")])
    assert Observation.of(inside, home=Home(Path("net/a"))).proofs == [proof("node4", home="net/a")]


def test_member_that_stands_out_at_most_nodes_is_named_with_a_removal_that_fits_the_run_and_keeps_f():
    sound, faulty = account(book_of()), account(book_of(scaled(30)), harm=harm(), can_spare_one=False)

    def remedy(*accounts, **status):
        statuses = [waiting(f"node{i}", 0) | {"account": one} | status for i, one in enumerate(accounts)]
        nodes = [Observation.of(one, ended=one is statuses[0]) for one in statuses]
        return "".join(one.get("remedy", "") for one in headlines(nodes))

    assert not remedy(faulty, sound, sound)
    assert not remedy(faulty, faulty, proofs=[proof("node4")])
    assert "stop all nodes, and invite another site" in remedy(sound, faulty, faulty)
    assert remedy(faulty, finished=True).endswith("next propose HOME --kept best --remove node4 --add NAME`")
