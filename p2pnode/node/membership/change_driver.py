"""Performs a node's part in changing its network, and ends its run when it can go on in the next one."""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import is_void
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, WireError
from p2pnode.node.events import Action, ChangeReceived, OwnerApproves
from p2pnode.node.membership.decisions import (
    decision_of,
    replaced_networks,
    save_memory,
    save_vouch,
    successor,
    vouch_of,
)
from p2pnode.node.membership.owner import Owner
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.protocols.change import STOP_MARGIN, Decision, document_digest
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.reconfiguration import Decided, Memory, Remember, SendChange
from p2pnode.protocols.rounds.effects import PeerMoved, Removed
from p2pnode.storage.homes.run_sets import record_removal

_SERVE_OWNER_EVERY_S = 1.0


class ChangeDriver(Driver):
    """Connects the core's votes with the disk, the owner and members that have left. It sets `stopped` to follow."""

    def __init__(self, home: Home, genesis: Genesis, stopped: asyncio.Event, context: DriverContext) -> None:
        self.decision: Decision | None = None
        """Set where the run ends because the network goes on as another one, of which this node is a member."""
        self.is_removed = False
        """Whether the members have removed this node."""
        self.removed_from_set = asyncio.Event()
        """Set once the members have removed this node from a main run, whose later runs it then must not take."""
        self._home = home
        self._genesis = genesis
        self._stopped = stopped
        self._context = context
        self._core = core = context.core
        self._engine = core.engine
        self._owner = Owner(home, genesis, context.log)
        self._began_finished = core.engine.position.step >= genesis.training.steps
        self._unsaved: Memory | None = None
        self._stop_at: int | None = None
        self._proven: Collection[PeerId] = ()
        self._proofs_seen = 0
        self._asked: set[PeerId] = set()
        """Members in another network that are being asked how this one ended."""
        self._replaced = [(one, set[PeerId]()) for one in replaced_networks(home, genesis)]
        """The networks that upgrades have replaced, each with the members that show a decision which ended it."""

    def keep(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Remember):
                self._unsaved = action.memory

    @property
    def dirty(self) -> bool:
        return self._unsaved is not None

    def flush(self) -> None:
        if self._unsaved is not None:
            save_memory(self._home, self._genesis.network, self._unsaved)
            self._unsaved = None

    def perform(self, action: Action) -> bool:
        match action:
            case SendChange(message, to):
                self._context.mesh.broadcast(message, None if to is None else (to,))
            case Remember():
                pass  # it is durable
            case Decided(decision):
                self._decided(decision)
            case _:
                return False
        return True

    def batch_ended(self) -> None:
        """Propose an expulsion or an early stop at once, as fast rounds would outrun `serve_owner`."""
        if len(self._proven) > self._proofs_seen:
            self._proofs_seen = len(self._proven)
            self._approve()
        if self._stop_at is None and (stop := self._context.worker.early_stop) is not None:
            self._stop_at, reason = stop
            self._context.log.info("stops early", reason=reason)
            self._approve()

    def _approve(self) -> None:
        stop_at = self._stop_at if self._engine.position.step + STOP_MARGIN < self._genesis.training.steps else None
        for document in self._owner.new_approvals(self._proven, stop_at):
            self._context.post(OwnerApproves(document))

    def save_last_state(self, *, finished: bool) -> None:
        if self.decision is not None and (held := self._engine.held) is not None:
            save_vouch(self._home, self._genesis.network, *held)

    def go_on(self) -> bool:
        """The node has taken its last step here. Returns whether it goes on in another network."""
        return self._core.changes is not None and self._follow(self._core.changes.decision)

    async def wait_for_more_steps(self) -> None:
        """See `Owner.wait_for_more_steps`."""
        if self._began_finished and self._core.changes is not None:
            await self._owner.wait_for_more_steps(self._core.changes)

    async def serve_owner(self, proven: Collection[PeerId]) -> None:
        """Take up the changes that the owner approves, and tell the owner what the members approve.

        The caller adds to `proven` the members that equivocate.
        """
        context, owner, self._proven = self._context, self._owner, proven
        while (changes := self._core.changes) is not None:
            self._approve()
            await context.threads.in_journal(partial(owner.tell, changes.approvals, self._engine.position.step))
            await asyncio.sleep(_SERVE_OWNER_EVERY_S)

    def in_other_network(self, peer: PeerId) -> None:
        if peer not in self._asked:
            self._asked.add(peer)
            self._context.threads.spawn(self._ask(peer))

    async def _ask(self, peer: PeerId) -> None:
        """Go on with a member that has left this network, if a decision proves that it may."""
        context = self._context
        data = await context.mesh.ask_for_decision(peer)
        vouch = None if data is None or self._engine.may_leave else await context.mesh.ask_for_vouch(peer)
        if data is None:
            await self._ask_about_replaced(peer)
        self._asked.discard(peer)
        if data is None or self.decision is not None:
            return
        try:
            decision = decision_of(data)
            if self._engine.may_leave:
                self._follow(decision)
                return
            successor(self._genesis, decision)
            context.post(ChangeReceived(peer, decision))
            if not is_void(self._genesis, decision.change.step):
                context.post(PeerMoved(peer, vouch_of(vouch)))  # one member's word must not make the node leave
        except (WireError, ConfigError) as error:
            context.log.warning("no proof of a change", peer=context.names[peer], reason=str(error))

    async def _ask_about_replaced(self, peer: PeerId) -> None:
        """Follow a change that the members decided while this node had already upgraded.

        One of those that show it must be honest. A Byzantine member could have kept the decision from all others.
        """
        for replaced, witnesses in self._replaced:
            if peer in witnesses or (data := await self._context.mesh.ask_for_decision(peer, replaced.network)) is None:
                continue
            with suppress(WireError, ConfigError):
                successor(replaced, decision := decision_of(data))  # It checks the quorum.
                witnesses.add(peer)
                is_known = len(witnesses) >= replaced.committee.ready_amplification_quorum
                if is_known and not self._stopped.is_set() and not is_void(replaced, decision.change.step):
                    self.decision = decision
                    self._stopped.set()

    def _decided(self, decision: Decision) -> None:
        change = decision.change
        if is_void(self._genesis, change.step):
            return
        told = {"change": document_digest(change.document).hex()}
        with suppress(ConfigError):  # the node refuses such a change when it follows the decision
            if removed := ChangeDocument.decode(change.document, "a change of the network").remove:
                told["removed"] = ", ".join(removed)
        self._context.log.info("network changes", at_step=change.step, **told)
        if self._engine.finished:  # perhaps long ago: it has stayed for its peers
            self._follow(decision)
        elif not self._engine.may_leave and self._removes(decision):
            self._context.post(Removed())

    def _follow(self, decision: Decision | None) -> bool:
        """End this run if the decision leads to another network of which this node is a member: whether it does."""
        if decision is None or self._stopped.is_set():
            return self.decision is not None
        if is_void(self._genesis, decision.change.step) or self._removes(decision):
            return False
        self.decision = decision
        self._stopped.set()
        return True

    def _removes(self, decision: Decision) -> bool:
        """Returns whether the next network lacks this node. The home of a set then records that.

        Raises:
            ConfigError: if the decision does not hold.
            DiskError: if the disk fails.
        """
        me = self._genesis.members[self._context.mesh.me]
        if me.public_key in {member.public_key for member in successor(self._genesis, decision).members}:
            return False
        self.is_removed = True
        if self._genesis.leave_one_out and not self.removed_from_set.is_set():
            record_removal(self._home, self._genesis)
            self.removed_from_set.set()
        return True
