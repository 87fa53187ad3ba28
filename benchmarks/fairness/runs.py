"""Runs a schedule on the simulated nodes of either engine, and records whose training has counted where."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from benchmarks.fairness.schedules import VECTOR, Schedule
from p2pnode.network.codec import Entered
from p2pnode.node.events import Action, Compute, Event, PatienceOver, SendTransfer, SetTimer, VectorSend
from p2pnode.protocols.effects import Aggregate
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.effects import Keep, MakeUpdate
from p2pnode.protocols.rounds.messages import ModelCertificate, RoundMessage
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.steps.effects import CommitModel, ComputeUpdate
from p2pnode.testbed.attacks.rounds.delays import LinkAction, Throttle
from p2pnode.testbed.simulation.links import SteadyDelays, VectorLink
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.process import Process
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep

_FASTEST_LINK = 0.001


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a schedule has cost the honest sites.

    Args:
        counted: for each site, the share of the steps outside its pause in which all its running peers have used a
            vector that it has trained.
        step: the mean length of a step after the first two, less the sites' pauses, in the schedule's unit.
    """

    counted: tuple[float, ...]
    step: float


class _Scheduled(SimulatedNetwork):
    """Gives the sites their speeds, and delays or drops messages. The attackers need no time to train."""

    def __init__(self, schedule: Schedule) -> None:
        sweep = Sweep(
            schedule.nodes, schedule.f, schedule.f, schedule.recipe, (("zero",),), ("random",), schedule.steps
        )
        attackers = tuple(map(PeerId, range(len(schedule.sites), schedule.nodes)))
        # Without this option, the nodes of every second seed would wait for nobody.
        options = ("patience", None), ("codec", schedule.codec)
        scenario = replace(sweep, broadcast=schedule.broadcast, options=options).scenario(0)
        super().__init__(replace(scenario, placed=attackers, parameters=0), 0)
        training = {PeerId(index): one.training * schedule.unit_s for index, one in enumerate(schedule.sites)}
        self.speeds = Speeds(_FASTEST_LINK * schedule.unit_s, _FASTEST_LINK * schedule.unit_s, training)
        self._delays, self._schedule = SteadyDelays(self.random, 0.1), schedule
        self._trained: set[tuple[PeerId, int]] = set()
        self._pauses: dict[PeerId, tuple[int, float]] = {}
        """The step in which each site has paused, and the time at which its pause has ended."""
        self._used: dict[int, dict[PeerId, Collection[PeerId]]] = {}
        self._ends: dict[int, float] = {}

    def outcome(self) -> Outcome:
        self.run()
        schedule, last = self._schedule, self._schedule.steps - 1
        time = (self._ends[last] - self._ends[1]) / schedule.unit_s - sum(one.pause for one in schedule.sites)
        return Outcome(tuple(map(self._counted, self.scenario.honest)), time / (last - 1))

    def _counted(self, site: PeerId) -> float:
        counts = [
            (site, step) in self._trained
            and all(site in origins for peer, origins in used.items() if self._keeps_up(peer, step))
            for step, used in self._used.items()
            if self._runs(site, step)
        ]
        return sum(counts) / len(counts)

    def _runs(self, site: PeerId, step: int) -> bool:
        """Returns whether the step has begun outside the site's pause."""
        first, until = self._pauses.get(site, (inf, 0.0))
        return step < first or self._ends[step - 1] >= until

    def _keeps_up(self, site: PeerId, step: int) -> bool:
        return (site, step) in self._trained and self._runs(site, step)

    def _trains(self, process: Process, step: int) -> None:
        if (me := process.member) in self._honest:
            self._trained.add((me, step))
            if (site := self._schedule.sites[me]).pauses_in == step and me not in self._pauses:
                seconds = site.pause * self._schedule.unit_s
                self._pauses[me] = step, self.now + seconds if site.restarts else self._occupy(process, seconds)
                if site.restarts:
                    self.at(self.now, self._stop, process)
                    self.at(self.now + seconds, self.restart, me)

    def _heal(self) -> None:
        """Does nothing, since it would end a site's pause."""

    def _next_vector(self, process: Process, source: PeerId, link: VectorLink) -> None:
        if link.queue:
            share = link.queue[0][1].nbytes / (4 * self.length) if self._schedule.codec else 1
            seconds = self.speeds.vector_s + share * self._schedule.transfer_s(source, process.member)
            self.at(self.now + seconds, self._vector_arrives, process, source, link, link.epoch)

    def _uses(self, me: PeerId, step: int, origins: Collection[PeerId]) -> None:
        if me in self._honest:
            self._used.setdefault(step, {})[me] = origins
            self._ends.setdefault(step, self.now)

    def _send(self, process: Process, to: tuple[PeerId, ...], message: Any, event: Event) -> None:  # noqa: ANN401
        kind = type(message.body if isinstance(message, RoundMessage) else message).__name__
        for peer in to:
            self._later(process, peer, kind, super()._send, (peer,), message, event)

    def _later(self, process: Process, peer: PeerId, kind: str, send: Callable[..., None], *sent: object) -> None:
        seconds = self._schedule.delay_s(process.member, peer, kind, process.core.engine.position.step)
        if seconds < inf:
            self.at(self.now + seconds, send, process, *sent)

    def _check_sent(self, process: Process, message: object) -> None:
        """Checks nothing, since the sender of a delayed message may have left its step."""


class _Steps(_Scheduled):
    def _send_vector(self, process: Process, sent: VectorSend) -> None:
        self._later(process, sent.to, VECTOR, super()._send_vector, sent)

    def _perform(self, process: Process, action: Action) -> None:
        match action:
            case Compute(ComputeUpdate(step)):
                self._trains(process, step)
            case Compute(Aggregate(gathered) as job) if gathered.slot == Slot(gathered.slot.step):
                if not job.resynchronises:
                    self._uses(process.member, gathered.slot.step, dict(gathered.values))
            case Compute(CommitModel(step)) if process.member not in self._honest:
                super()._perform(process, SendTransfer(None, Entered(step + 1 + self._schedule.ahead)))
            case SetTimer(PatienceOver() as timer) if process.member not in self._honest:
                action = SetTimer(timer, 0.0)
            case SetTimer() if self.finished == self._honest:  # An attacker that is cut off would ask for ever.
                return
        super()._perform(process, action)


class _Rounds(_Scheduled, RoundNetwork):
    _troubles, _further_rounds = ("",), ()

    def _transfer(self, process: Process, sent: VectorSend, throttle: Throttle | None) -> None:
        self._later(process, sent.to, VECTOR, super()._transfer, sent, throttle)

    def _perform(self, process: Process, action: Action | LinkAction) -> None:
        match action:
            case MakeUpdate(slot) if slot.exchange == TRAINING:
                self._trains(process, slot.step)
            case Keep(slot, record) if slot.exchange == TRAINING and slot.step < self._schedule.steps:
                if not isinstance(record, ModelCertificate) and record.decision is not None:
                    self._uses(process.member, slot.step, record.decision.change.origins)
        RoundNetwork._perform(self, process, action)


def outcome_of(schedule: Schedule) -> Outcome:
    """Runs a schedule.

    Raises:
        Violation: if the nodes break a guarantee of their protocol.
    """
    return (_Rounds if schedule.recipe == "consensus" else _Steps)(schedule).outcome()
