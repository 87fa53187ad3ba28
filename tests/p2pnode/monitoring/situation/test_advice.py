"""No advice of `status`, `doctor` or a warning contradicts what the node knows, in any state of peers and run."""

import re
from dataclasses import replace
from itertools import product

import pytest

from p2pnode.cli.operate.doctor_network import judge
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.activity import ProgressLog, causes_of_waiting, describe_start_wait
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.monitoring.situation.advice import exclusion, why_apart, why_uncounted, why_unlinked
from p2pnode.monitoring.situation.state import Advice, PeerState, RunState, Situation
from p2pnode.monitoring.situation.words import why_no_links
from p2pnode.network.diagnosis.probe import ProbeResult
from p2pnode.network.diagnosis.survey import Survey
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.relay.failures import Cause, Failure, Way
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from tests.loopback import LogBook

MENDS_THE_NETWORK = re.compile(
    r"start (it|them|what|the peer|all|[bcd])\b|check (its link|that they run)|(forward|open) the port|open port"
    r"|a relay|correct the address|firewall|seems not to run|starts to learn|same genesis"
)
CAUSES = (Cause.CLOSED, Cause.SILENT, Cause.ABSENT)

LINKS = [
    {"linked": True, "was_linked": True},
    {"linked": True, "was_linked": True, "relayed": True},
    {},
    *(
        {"was_linked": lost, "obstacle": Advice("it fails", cause.value), "absent": cause is not Cause.SILENT}
        for lost, cause in product((False, True), CAUSES)
    ),
]
KNOWN = [
    {},
    {"left_out": True},
    {"finished": True},
    {"proven": True},
    {"was_banned": True},
    {"banned": True, "was_banned": True},
    {"banned": True, "was_banned": True, "proven": True},
    {"refuses": True, "has_refused": True},
    {"has_refused": True},
    {"proven": True, "was_banned": True, "refuses": True, "has_refused": True},
    {"was_banned": True, "finished": True},
]


def situations():
    """Yields each state of the run and of b. The other peers are either linked or in the state of b."""
    for run, link, known, alike in product(RunState, LINKS, KNOWN, (False, True)):
        b = PeerState("b", **link, **known)
        if not (b.linked and (b.banned or b.refuses)):
            others = (replace(b, name=name) if alike else PeerState(name, **LINKS[0]) for name in "cd")
            yield Situation(run, {one.name: one for one in (b, *others)}, 1)


def is_explained(situation):
    """Returns whether the node knows that no port, address or start would bring b's link back."""
    b = situation.peers["b"]
    return situation.run.is_over or (not b.linked and (b.banned or b.proven or b.refuses or b.finished))


def status_of(situation, seconds=100):
    peers, run = situation.peers.values(), situation.run
    missing = [{"peer": one.name, "missing_part": "vector", "connected": False} for one in peers if not one.linked]
    waiting = {"needed": 4, "deadline": 1, "missing": missing, "begins_in": 9 if run is RunState.WAITING else None}
    links = [
        {"peer": one.name, "bulk_received": 0, "relay": "ws://relay" if one.relayed else None}
        | {"obstacle": one.obstacle and str(why_unlinked(one, run))}
        | {key: getattr(one, key) for key in ("was_linked", "was_banned", "refuses", "finished")}
        for one in peers
    ]
    status = {"name": "a", "f": 1, "step": int(run is not RunState.WAITING), "steps": 9, "exchange": 0, "sub_round": 0}
    status |= {"phase": "waiting", "phase_seconds": seconds, "seconds": seconds, "computing_seconds": None}
    status |= {"finished": run.is_over, "failure": "it diverged" if run is RunState.FAILED else None, "links": links}
    return status | {
        "waiting": None if run.is_over else waiting,
        "waiting_for": [] if run.is_over else [one["peer"] for one in missing],
        "connected": [one.name for one in peers if one.linked],
        "banned": [one.name for one in peers if one.banned],
        "evidence": [one.name for one in peers if one.proven],
    }


def told_by_the_node(situation):
    """Returns all that the status and the log say."""
    status, log = status_of(situation), LogBook()
    progress = ProgressLog(log)
    for seconds in (0, 1000):
        progress.note(status_of(situation, seconds))
    lines = [one["reason"] for event in ("no progress", "waits for member") for one in log.of(event)]
    lines += [why_no_links(Situation.of(status)), describe_start_wait(status), *causes_of_waiting(status).values()]
    lines += [one["text"] for one in headlines([Observation.of(status)])]
    lines += [link["obstacle"] for link in status["links"]]
    if not (b := situation.peers["b"]).linked:
        lines += [str(why_uncounted(b, situation.run, had_link=False))]
    return "\n".join(filter(None, lines))


@pytest.fixture(scope="module")
def doctor():
    values = {"f": 1, "recipe": {"name": "consensus"}}
    values["training"] = {"steps": 5, "local_batch": 8, "momentum": 0.0, "lr": 0.1}
    genesis = build_genesis([MemberSpec(name, f"192.0.2.{ord(name)}:7000", {}) for name in "abcd"], values)[0]
    config = NodeConfig(name="a", listen="0.0.0.0:7000")

    def examine(situation, cause):
        """Returns the findings if the probe of each unlinked peer fails for this cause. With None, it is answered."""
        way, peers = Way("192.0.2.1:7000"), dict(enumerate(situation.peers.values(), 1))
        failed = cause and ProbeResult(None, failures=(Failure(way, cause, "it fails"),))
        answers = {i: (not one.linked and failed) or ProbeResult(i, way=way) for i, one in peers.items()}
        views = {0: Connectivity.of({i: () for i, one in peers.items() if one.linked})}
        views |= {i: Connectivity.of({}) for i, one in peers.items() if not one.linked and not cause}
        closed = "it is closed" if situation.run.is_over else None
        return judge(genesis, config, Survey(0, answers, views, closed), situation)

    return examine


def test_node_advises_mending_the_network_exactly_if_it_knows_no_better():
    for situation in situations():
        b, told = situation.peers["b"], told_by_the_node(situation)
        if is_explained(situation):
            assert not MENDS_THE_NETWORK.search(told), (situation, told)
        elif b.obstacle is not None:
            assert MENDS_THE_NETWORK.search(told), (situation, told)
        assert ("this node has banned it" in told) == (b.banned or (b.was_banned and not b.linked)), (situation, told)
        assert not (b.was_linked and re.search("correct the address|genesis", told)), (situation, told)
        assert not (b.left_out and not b.linked and "leaves out its data" not in told), (situation, told)


def test_doctor_advises_mending_the_network_exactly_if_the_node_knows_no_better(doctor):
    for situation, cause in product(situations(), (None, Cause.CLOSED, Cause.SILENT, Cause.HUNG_UP)):
        b, findings = situation.peers["b"], doctor(situation, cause)
        if cause is None and b.refuses:  # The answer shows that the refusal is over.
            continue
        told = "\n".join(one.message for one in findings)
        if is_explained(situation) or (cause is Cause.HUNG_UP and not b.linked):
            assert not MENDS_THE_NETWORK.search(told), (situation, cause, told)
        elif not b.linked and cause is not None:
            assert MENDS_THE_NETWORK.search(told), (situation, cause, told)
        assert ("this node has banned it" in told) >= b.banned, (situation, cause, told)
        assert ("this node has banned it" in told) <= b.was_banned, (situation, cause, told)
        assert not (situation.run.is_over and "bad" in {one.verdict for one in findings}), (situation, cause, told)


def test_peer_that_does_not_count_is_called_slow_only_if_nothing_else_is_known():
    for run, known in product(RunState, KNOWN):
        told = str(why_uncounted(PeerState("b", **known), run, had_link=True))
        assert ("--patience" in told) == (known in ({}, {"finished": True}, {"has_refused": True})), (known, told)


@pytest.mark.parametrize("f", [0, 1, 2])
def test_byzantine_peers_alone_cannot_make_a_node_believe_that_it_is_banned(f):
    for refusing in range(4):
        peers = {str(i): PeerState(str(i), was_linked=True, refuses=i < refusing) for i in range(3 * f + 3)}
        assert (exclusion(Situation(RunState.TRAINING, peers, f)) is not None) == (refusing > f)


def test_one_peer_cannot_make_a_node_blame_itself_stop_or_take_an_export():
    for situation in situations():
        if situation.peers["c"].linked:
            told = told_by_the_node(situation)
            assert not re.search("stop any attack|stop this node|export", told), (situation, told)


def test_missing_link_between_two_peers_gets_only_advice_that_can_help():
    for relayed, known in product((False, True), ({}, {"proven": True}, {"was_banned": True}, {"finished": True})):
        b = PeerState("b", linked=True, relayed=relayed, unlinked=["c"])
        c = PeerState("c", linked=True, relayed=relayed, unlinked=["b"], **known)
        for peer in (b, c):
            advice = why_apart(peer, Situation(RunState.TRAINING, {"b": b, "c": c}, 1))
            assert advice is None if known else ("a relay" in advice.remedy) != relayed
