"""Names the causes in a survey of the network, and judges whether this node can be part of a quorum.

A member that has not started is no problem: its port refuses connections, or its relay knows that it is absent. Silence
is one, since it shows a firewall. Two members can link if either one can be dialled.

What the node knows comes first: a ban, a refusal or the end of a run explains a missing link better than any probe.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from p2pnode.config.genesis import Genesis, loopback_among_remote
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import with_remedy
from p2pnode.findings import Finding, Verdict
from p2pnode.monitoring.situation.advice import (
    address_command,
    exclusion,
    if_moved,
    known_cause,
    may_lack_links,
    why_unlinked,
)
from p2pnode.monitoring.situation.state import Advice, PeerState, RunState, Situation
from p2pnode.network.diagnosis.probe import ProbeResult
from p2pnode.network.diagnosis.survey import Survey
from p2pnode.network.health.connectivity import running, unlinked_pairs
from p2pnode.network.relay.failures import Cause, Failure
from p2pnode.network.routes import sole_relays
from p2pnode.protocols.header import PeerId
from p2pnode.sitedata.wording import listed

CLOCK_APART_S = 30.0
"""Larger clock differences make logs hard to compare. Nothing else depends on clocks."""

_CONNECT = "open the port of one of them, or give them a relay"

_NO_WAY_OUT = (Cause.PROXY_NEEDED, Cause.BAD_SETTING)


def judge(genesis: Genesis, config: NodeConfig, seen: Survey, known: Situation) -> list[Finding]:
    """The findings on this site's address and relays, on each peer, and on the quorum.

    `known` is what the home's node knows. Once its run is over, a missing link is no problem, and has no remedy.
    An address that the machine has lost still is one, since the next run would inherit it.
    """
    network = _Network(genesis, seen, known, relays=config.relay)
    own, peers = [*network.address(config), *network.relays()], [network.peer(peer) for peer in seen.answers]
    if known.run.is_over:
        return [*(one for one in own if one.verdict == "good" or (one.code == "address" and seen.lacked)), *peers]
    quorum = () if any(finding.verdict == "bad" for finding in peers) else network.quorum()  # those come first
    return [*own, *peers, *network.pairs(), *quorum]


class _Network:
    def __init__(self, genesis: Genesis, seen: Survey, known: Situation, *, relays: bool) -> None:
        self._relays = relays
        self._genesis, self._seen, self._me = genesis, seen, seen.me
        self._names = [member.name for member in genesis.members]
        self._states = {peer: _probed(known.peers[self._names[peer]], one) for peer, one in seen.answers.items()}
        self._known = replace(known, peers={one.name: one for one in self._states.values()})
        self._explained = {peer for peer, state in self._states.items() if known_cause(state, known.run)}
        self._running = running(seen.views) | {peer for peer, one in seen.answers.items() if one.member == peer}
        self._linked = {frozenset((a, b)) for a, view in seen.views.items() for b in view.linked}
        self._apart = unlinked_pairs(seen.views)
        self._loopback = {member.name for member in loopback_among_remote(genesis)}
        self._hosts = {member.address: PeerId(i) for i, member in enumerate(genesis.members)}

    def address(self, config: NodeConfig) -> Iterator[Finding]:
        card = self._genesis.members[self._me]
        address = card.address
        if card.name in self._loopback:
            message = f"{card.where} is a loopback address, which the members on other machines cannot reach"
            yield Finding("address", self._loopback_verdict(self._me), message, self._correction(card.name))
        elif self._seen.lacked is not None:
            note = self._seen.lacked.note_for_member(card.name, self._seen.home)
            text = f"{note.text}, and it does not lead to listen = {config.listen} from here: {self._seen.own_trouble}"
            yield Finding(
                "address", "note", text, f"{note.remedy}. Otherwise forward the port, if peers cannot dial it"
            )
        elif self._seen.own_trouble is not None:
            message = (
                f"{address} does not lead to listen = {config.listen} from here: {self._seen.own_trouble}. If peers "
                "fare no better, its port is closed to them. Remedy: forward the port, or correct `listen`. If the "
                f"address has changed, {self._correction(card.name)}"
            )
            yield Finding.of("address", "note", message)  # the probe's reason may have a remedy, too
        elif address is not None:
            yield Finding("address", "good", f"{address} leads to this node")

    def relays(self) -> Iterator[Finding]:
        for relay, failure in self._seen.relays.items():
            if failure is None:
                yield Finding("relay", "good", f"{relay} admits this node")
            elif self._awaits_its_member(failure):
                host = self._names[self._hosts[relay.address]]
                yield Finding("relay", "note", f"{failure}. It starts with the node of {host}")
            else:
                yield Finding("relay", "note" if self._can_be_dialled(self._me) else "bad", *_explained([failure]))

    def peer(self, peer: PeerId) -> Finding:
        """Whether the right member answers, with a similar clock; or why not."""
        member, answer = self._genesis.members[peer], self._seen.answers[peer]
        found = partial(Finding, "peer", about=member.name)
        where = member.where if answer.way is None else answer.way
        state, run = self._states[peer], self._known.run
        is_in_order = answer.member == peer and not (state.banned or state.proven)
        if not is_in_order and (known := known_cause(state, run)) is not None:
            return found("good" if run.is_over and not known.remedy else "note", *known)
        if run.is_over:
            return found("good", "linked" if state.linked else f"reached at {where}")
        if answer.member == peer:
            if abs(apart := answer.clock_apart_s) > CLOCK_APART_S:
                return found("note", f"reached, but its clock differs by {apart:+.0f} s", "use NTP on both")
            if member.address is not None and answer.way is not None and answer.way.relay is not None:
                return found("note", f"reached at {where}; its port {member.address} is closed from here")
            return found("good", f"reached at {where}")
        if member.name in self._loopback:
            message = f"{member.where} is a loopback address, so this node dials its own machine"
            return found(self._loopback_verdict(peer), message, self._correction(member.name))
        if answer.member is not None:
            return found("bad", f"{where}: {self._names[answer.member]} answers", self._correction(member.name))
        if peer in self._seen.intercepted:
            message = (
                f"{where}: it shows a certificate that is no node's, so a firewall inspects TLS, or another server has "
                "this port"
            )
            return found("bad", message, "exempt the address from TLS inspection, or give the member a relay")
        trouble = "; ".join(map(str, answer.failures)) or f"{where}: {answer.trouble}"
        if answer.refused:
            refusal = Finding.of("peer", "bad", trouble, member.name)  # the probe's reason may have its own remedy
            return refusal if refusal.remedy else found("bad", trouble, "give both nodes the same genesis")
        moved = partial(if_moved, self._seen.home, member.name)
        remedy = "" if member.address is None else moved()
        if frozenset((self._me, peer)) in self._linked:
            return found("note", f"{trouble}. It has dialled this node, and is linked", remedy)
        if peer in self._running:
            return found("note", f"{trouble}. It runs, and must dial this node itself", remedy)
        if self._has_not_started(peer):
            stopped = Advice(f"{trouble}. It seems not to run", "start it, or run `doctor` there")
            return found("note", *why_unlinked(replace(state, obstacle=stopped, absent=True), run))
        if not answer.failures:
            return found("note", trouble)
        text, remedy = _explained(answer.failures)
        return found("note", text, moved(remedy) if answer.failures[0].may_be_a_move else remedy)

    def pairs(self) -> Iterator[Finding]:
        names, me = self._names, self._me
        excused = {peer for peer, state in self._states.items() if may_lack_links(state, self._known.run)}
        for a, b in self._apart:
            if {a, b} & (excused | self._explained if me in (a, b) else excused):
                continue
            message = f"{names[a]} and {names[b]} both run, but have no link"
            remedy = f"unless one is banned or has just started, {_CONNECT}"
            yield Finding("pairs", "bad" if me in (a, b) else "note", message, remedy)
        for peer in () if me in self._running else sorted(self._running - self._explained):
            if not self._seen.answers[peer].refused and not self._can_be_dialled(peer) and not self._can_be_dialled(me):
                message = f"{names[me]} and {names[peer]} cannot connect: neither answers at its address from here"
                yield Finding("pairs", "bad", message, _CONNECT)

    def quorum(self) -> Iterator[Finding]:
        members, needed = self._genesis.committee.members, self._genesis.committee.gather_quorum
        dialled, apart = {peer for peer in members if self._can_be_dialled(peer)}, {*map(frozenset, self._apart)}
        barred = {peer for peer, state in self._states.items() if state.banned or state.refuses}
        hopeless = barred | {peer for peer in self._seen.answers if self._is_cut_off(peer)}
        heard = set(self._seen.views[self._me].linked) if self._me in self._seen.views else set()

        def can_link(a: PeerId, b: PeerId) -> bool:
            if (pair := frozenset((a, b))) in self._linked or pair in apart:
                return pair in self._linked
            return pair <= heard or (not pair & hopeless and bool(pair & dialled))

        if self._me not in _core(members, can_link, needed):
            closed = listed(
                [self._names[peer] for peer in members if peer not in (dialled - hopeless) | self._explained]
            )
            why = f"From here, {closed} cannot be dialled" if closed else "Too many pairs have no link"
            message = f"a step needs {needed} members that link to each other, and this node cannot be among so many"
            failures = (one for answer in self._seen.answers.values() for one in answer.failures)
            no_route = any(failure.cause is Cause.PROXY_NEEDED for failure in failures)
            lacks_ports = closed or not self._explained
            remedy = "see the causes above" + "; a site without an open port needs a relay" * bool(lacks_ports)
            advice = exclusion(self._known) or Advice(why, Cause.PROXY_NEEDED.value if no_route else remedy)
            yield Finding("quorum", "bad", f"{message}. {advice.cause}", advice.remedy)
            return
        reached = heard | {peer for peer, answer in self._seen.answers.items() if answer.member == peer}
        # Peers that have finished or are shut out will not connect, and their own findings say so.
        if len(reached) < needed - 1 <= len(self._states.keys() - self._explained | reached):
            enough = "1 is" if needed == 2 else f"{needed - 1} are"
            learns = "goes on" if self._known.run is RunState.TRAINING else "starts to learn"
            yield Finding("peers", "note", f"{len(reached)} reached; the node {learns} when {enough} connected")
        for relay in sole_relays(self._genesis):
            yield Finding("relay", "note", f"training stops without the relay at {relay.location}", "add a second one")

    def _correction(self, name: str) -> str:
        return f"run {address_command(self._seen.home, name)} at every site, each with its own home"

    def _can_be_dialled(self, peer: PeerId) -> bool:
        """Now, or once it has started."""
        if peer != self._me:
            return self._seen.answers[peer].member == peer or self._has_not_started(peer)
        has_port = self._genesis.members[peer].address is not None and self._names[peer] not in self._loopback
        return (has_port and self._seen.own_trouble is None) or any(
            failure is None or self._awaits_its_member(failure) for failure in self._seen.relays.values()
        )

    def _has_not_started(self, peer: PeerId) -> bool:
        if peer in self._running:
            return False
        return any(
            failure.cause is Cause.ABSENT
            or self._awaits_its_member(failure)
            or (_is_idle_port(failure) and failure.way.relay is None and self._names[peer] not in self._loopback)
            for failure in self._seen.answers[peer].failures
        )

    def _awaits_its_member(self, failure: Failure) -> bool:
        """Whether the failure is that of a member's relay, whose node has not started."""
        host = self._hosts.get(failure.way.address)
        if failure.way.relay is None or host is None or host in self._running:
            return False
        return self._relays if host == self._me else _is_idle_port(failure)  # few routers lead back to their address

    def _is_cut_off(self, peer: PeerId) -> bool:
        """Whether even a call of the peer would give no link: it refuses this node, or no packet can reach it."""
        answer = self._seen.answers[peer]
        no_route = bool(answer.failures) and all(one.cause in _NO_WAY_OUT for one in answer.failures)
        return answer.refused or no_route

    def _loopback_verdict(self, member: PeerId) -> Verdict:
        return "note" if any(member in pair and self._me in pair for pair in self._linked) else "bad"


def _probed(state: PeerState, answer: ProbeResult) -> PeerState:
    """Returns a peer's state with what its probe has shown. An answer ends a refusal, and silence does not."""
    hangs_up = any(failure.cause is Cause.HUNG_UP for failure in answer.failures)
    has_answered = answer.way is not None
    return replace(state, refuses=not state.linked and (hangs_up or (state.refuses and not has_answered)))


def _core(members: Sequence[PeerId], can_link: Callable[[PeerId, PeerId], bool], size: int) -> set[PeerId]:
    """A set that contains every group of `size` members that can all link: each of it can link to `size` − 1 of it."""
    partners = {a: {b for b in members if b != a and can_link(a, b)} for a in members}
    left = set(members)
    while few := {member for member in left if len(partners[member] & left) < size - 1}:
        left -= few
    return left


def _is_idle_port(failure: Failure) -> bool:
    """Whether nothing listens there. A proxy that may connect reports that by status 502 or 503, and silence by 504."""
    by_proxy = failure.cause is Cause.PROXY_REFUSES and failure.detail.endswith(("(status 502)", "(status 503)"))
    return by_proxy or failure.cause is Cause.CLOSED


def _explained(failures: Sequence[Failure]) -> tuple[str, str]:
    """Return the text and the remedy of the first failure. The messages of the other failures follow that remedy."""
    first, *others = failures
    return str(first), ". ".join([first.remedy, *(with_remedy(str(one), one.remedy) for one in others)])
