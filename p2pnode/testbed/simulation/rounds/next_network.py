"""Simulates the network that follows a change, from the checkpoints that the members bring along."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random

from p2pnode.config.genesis import Genesis
from p2pnode.node.rounds.replica import Replica
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.effects import RoundJob, StateReady
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.links import Delivery
from p2pnode.testbed.simulation.process import Disk, Process
from p2pnode.testbed.simulation.rounds.budget import AccountedNetwork
from p2pnode.testbed.simulation.scenario import RESTORED, Scenario
from p2pnode.testbed.simulation.schedules import FAULTLESS_SCHEDULES


class NextNetwork(AccountedNetwork):
    """The network of `genesis`, which follows the `old` one.

    Args:
        disks: those of the members that stay, by their index in the old network.
        state: the old network's last state, with which this one must begin.
    """

    def __init__(
        self,
        old: AccountedNetwork,
        genesis: Genesis,
        disks: Mapping[PeerId, Disk],
        state: bytes | None,
        watch: Callable[[Delivery], None] | None,
    ) -> None:
        indices = {member.public_key: PeerId(index) for index, member in enumerate(genesis.members)}
        places = {member: indices[old.genesis.members[member].public_key] for member in disks}
        self._first_step, self._state = genesis.first_step, state
        self._brought: dict[PeerId, tuple[int, bytes]] = {
            places[member]: (disk.checkpoint[0], disk.checkpoint[1][1])
            for member, disk in disks.items()
            if disk.checkpoint is not None
        }
        """The step and the state of each checkpoint."""
        self._holders: set[PeerId] = set()
        scenario = _scenario(old.scenario, genesis, places, Random(f"{old.seed} next attacks"))
        super().__init__(scenario, old.seed, watch, genesis, old.budget)
        self._fetches_state = True
        for step in range(genesis.first_step):
            self.checks.completed(step)

    @property
    def has_state(self) -> bool:
        """Whether every honest member has brought or fetched a state of this network."""
        return self._holders == self._honest

    def _timely(self) -> tuple[set[PeerId], Slot]:
        """A member that must fetch the state may miss rounds. Without rounds, nothing shows that faults are over."""
        timely, since = super()._timely()
        if self._plan.first == self._plan.final and self.scenario.schedule not in FAULTLESS_SCHEDULES:
            return set(), since
        return {one for one in timely if self._brought.get(one) == (self._first_step, self._state)}, since

    def _replica(self, member: PeerId, disk: Disk) -> Replica:
        if disk.checkpoint is None and member in self._brought:
            step, state = self._brought[member]
            disk.checkpoint = step, (self._plan.at(step), state)
        return self._hash_replica(member, disk, Slot(0, TRAINING), None)

    def _check_state(self, process: Process, job: RoundJob, ready: StateReady) -> None:
        state = self._work[process.disk].replica.state()[0].tobytes()
        if ready.slot == self._plan.first and state != self._state:
            raise Violation("one model", f"{process.member} begins with another state than the old network's last")
        if ready.slot >= self._plan.first:
            self._holders.add(process.member)
        super()._check_state(process, job, ready)


def _scenario(old: Scenario, genesis: Genesis, places: Mapping[PeerId, PeerId], random: Random) -> Scenario:
    """Returns the scenario of the next network. `places` has the new index of each member that stays.

    All Byzantine members that stay go on attacking, also if they exceed the new f. Those within it mostly aim at the
    need of a state instead.
    """
    faulty = tuple(places[member] for member in old.byzantine_members if member in places)
    attacks = tuple(attack for attack in old.attacks if attack != RESTORED)
    if len(faulty) <= genesis.f:
        attacks = random.choice((("silent",), ("false-state",), attacks))
    if old.restored in places:
        attacks = (RESTORED, *attacks)
    assert old.recipe.consensus is not None
    consensus = replace(old.recipe.consensus, collusion=genesis.resolved_recipe.collusion)
    return replace(
        old,
        nodes=len(genesis.members),
        byzantine=len(faulty),
        f=genesis.f,
        recipe=replace(old.recipe, consensus=consensus),
        attacks=attacks if faulty else (),
        steps=genesis.training.steps,
        placed=faulty,
        change=None,
    )
