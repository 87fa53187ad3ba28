"""Finds what a home's node knows of its run and its peers, for `doctor`. The node need not run."""

import time
from contextlib import suppress
from dataclasses import replace

from p2pnode.cli.operate.finished import finished_node
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.client import node_status
from p2pnode.monitoring.situation.state import PeerState, RunState, Situation
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.membership.equivocators import stored_proofs
from p2pnode.protocols.header import PeerId
from p2pnode.storage.homes.runs import Runs


def situation_of(home: Home, genesis: Genesis, name: str) -> Situation:
    """Returns the situation of the member `name`, from its running node's status, or else from the home's files."""
    found = _of_node(home, genesis) or _of_files(home, genesis, name)
    left_out = genesis.left_out_name
    peers = {peer: replace(state, left_out=peer == left_out) for peer, state in found.peers.items()}
    # A finished node that has restarted calls itself finished only after it has evaluated its model again.
    if not found.run.is_over and (finished := finished_node(home)) is not None:
        return Situation(RunState.of(finished=True, failed=finished.record.state == "failed"), peers, found.f)
    return replace(found, peers=peers)


def _of_node(home: Home, genesis: Genesis) -> Situation | None:
    with suppress(P2PNodeError):
        if (status := node_status(home))["network"] == genesis.network.hex():
            return Situation.of(status)
    return None


def _of_files(home: Home, genesis: Genesis, name: str) -> Situation:
    """Returns the stored bans and proofs. A file that cannot be used is left out, since other checks report it."""
    n, proven = len(genesis.members), set[str]()
    scores = PeerScores(n, banned_max=n, ban_s=0.0, score_half_life_s=1.0)
    with suppress(P2PNodeError, OSError):
        if (run := Runs(home).of(genesis)) is not None:
            proven = {proof["accused"] for proof in stored_proofs(run.files, genesis)}
            scores.restore(run.files.peer_scores.read_bytes(), genesis.network, 0.0, time.time())
    peers = {
        member.name: PeerState(member.name, banned=bool(scores.banned(PeerId(i), 0.0)), proven=member.name in proven)
        for i, member in enumerate(genesis.members)
        if member.name != name
    }
    return Situation(RunState.WAITING, peers, genesis.f)
