"""What the node's owner wants to change in the network, and what the owner is told; by files of the home."""

import asyncio
from collections.abc import Iterable, Mapping
from pathlib import Path

from p2pnode.config.changes import ChangeDocument, applies, expulsion, extends, unproven
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import Log
from p2pnode.node.membership.equivocators import equivocators
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.storage.proposals import Proposal, Proposals, approved, save_proposals

_LOOK_EVERY_S = 0.5

TELL_EVERY_STEPS = 100
"""The owner's commands refuse a run that ends before the step of which they know."""


class Owner:
    """The owner of a home, as its running node knows it.

    Args:
        home: exchanges the files of `p2pnode.storage.proposals`.
        genesis: the network that may change.
        log: is told of damaged files.
    """

    def __init__(self, home: Home, genesis: Genesis, log: Log) -> None:
        self._home = home
        self._genesis = genesis
        self._log = log
        self._equivocators = equivocators(home, genesis)
        self._seen: set[bytes] = set()
        self._told: Mapping[bytes, tuple[PeerId, ...]] | None = None
        self._told_step = 0
        self._unusable: set[tuple[Path, str]] = set()

    def new_approvals(self, proven: Iterable[PeerId], stop_at: int | None = None) -> list[bytes]:
        """The encoded changes of this network that the owner approves since the last call.

        A change that calls a member a proven equivocator waits until the node has the proof.

        Args:
            proven: members that are proven to equivocate. The genesis may have the owner's word that they leave.
            stop_at: the step at which the genesis' `stop_after`, or the convergence of Newton's method, ends the run.
        """
        self._equivocators.update(self._genesis.members[peer].name for peer in proven)
        wanted = {digest: one for digest, one in self._approved().items() if not unproven(one, self._equivocators)}
        # All runs of a set have the same members. In a run that leaves a site out, an equivocator is only banned.
        if self._genesis.expel and self._genesis.left_out is None:
            changes = [expulsion(self._genesis, name) for name in sorted(self._equivocators)]
            wanted |= {change.digest: change for change in changes}
        if stop_at is not None:
            stop = ChangeDocument(network=self._genesis.network.hex(), steps=stop_at)
            wanted[stop.digest] = stop
        new = {digest: change for digest, change in wanted.items() if digest not in self._seen}
        self._seen.update(new)
        mine = [change.encoded for change in new.values() if change.network == self._genesis.network.hex()]
        return [document for document in mine if applies(self._genesis, document)]

    def tell(self, approvals: Mapping[bytes, tuple[PeerId, ...]], step: int) -> None:
        """Let the owner know the open changes, and who approves them.

        Args:
            approvals: members by encoded change.
            step: where the node is.

        Raises:
            DiskError: if the disk fails.
        """
        if approvals == self._told and step < self._told_step + TELL_EVERY_STEPS:
            return
        names = [member.name for member in self._genesis.members]
        proposals = tuple(
            Proposal(change=ChangeDocument.decode(document, "a change"), approved=tuple(names[peer] for peer in peers))
            for document, peers in approvals.items()
        )
        save_proposals(self._home, Proposals(step=step, proposals=proposals))
        self._told, self._told_step = approvals, step

    async def wait_for_more_steps(self, changes: Reconfiguration) -> None:
        """Return once the members have decided a change, or the owner wants no more steps.

        A node that is started after its last step waits here before it reports that it is done. Its peers thus stay for
        their grace period, and vote. Only the owner can hold a node like this, never a peer's proposal.
        """
        if self._wants_more_steps():
            self._log.info(
                "waits for more steps",
                approvals_needed=self._genesis.committee.echo_quorum,
                nodes_needed=self._genesis.committee.gather_quorum,
                to_give_up=f"stop the node, or empty {self._home.approved}",
            )
        while not changes.done and self._wants_more_steps():
            await asyncio.sleep(_LOOK_EVERY_S)

    def _wants_more_steps(self) -> bool:
        return any(extends(self._genesis, change) for change in self._approved().values())

    def _approved(self) -> dict[bytes, ChangeDocument]:
        def unusable(path: Path, why: str) -> None:
            if (path, why) not in self._unusable:
                self._unusable.add((path, why))
                self._log.warning("file unusable", file=str(path), reason=why)

        return approved(self._home, unusable)
