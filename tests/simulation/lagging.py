"""Simulated runs in which a node lags at the end, while its peers stay only for their grace time."""

from p2pnode.node.core import NodeCore
from p2pnode.node.events import Action, GiveUp
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.process import Disk, Process
from p2pnode.testbed.simulation.speeds import Speeds
from tests.scenarios import scenario

STEPS = 16
LAGGARD = PeerId(0)
GRADIENT_S = {"slow": (1.0, 25.0), "too slow": (60.0, 300.0)}
ATTACKS = ((), ("silent",), ("equivocate",), ("withhold",), ("selective",))


class Impatient(SimulatedNetwork):
    """Its nodes have the default grace time, and may give up."""

    grace_s = 60.0
    gave_up: frozenset[PeerId] = frozenset()

    def _perform(self, process: Process, action: Action) -> None:
        if isinstance(action, GiveUp):
            self.gave_up |= {process.member} & self._honest
            process.left = True
            self._stop(process)
        else:
            super()._perform(process, action)

    def _check_end(self) -> None:
        self.checks.ended(self.finished | self.gave_up, None)


class Lagging(Impatient):
    """A network of steps with fast links. The seed also chooses the attack, and how many steps the nodes retain.

    Args:
        fault: a key of `GRADIENT_S`, which is the laggard's speed; or `restarts`: the laggard crashes, and some steps
            later several other nodes or all.
    """

    def __init__(self, fault: str, seed: int, recipe: str = "trimmed", **chosen: object) -> None:
        self._fault = fault
        self._crashes_due: list[tuple[int, list[PeerId], float]] = []
        self.retained = (3, 64)[seed % 2]
        attacks = ATTACKS[seed // 2 % len(ATTACKS)]
        chosen = {"nodes": 5, "f": 1, "byzantine": int(bool(attacks)), "steps": STEPS} | chosen
        super().__init__(scenario(recipe, attacks or ("silent",), "random", **chosen), seed)
        self.checks.bounded = lambda process: None  # its bounds are those of the fewest retained steps

    def _core(self, member: PeerId, disk: Disk, length: int) -> NodeCore:
        core = super()._core(member, disk, length)
        core.engine.protocol.progress.retained = max(self.retained, core.engine.protocol.progress.retained)
        return core

    def _plan_faults(self) -> None:
        random = self.random
        slow_s = random.uniform(*GRADIENT_S[self._fault]) if self._fault in GRADIENT_S else 0.01
        self.speeds = Speeds(0.005, 0.005, dict.fromkeys(self._members, 0.01) | {LAGGARD: slow_s})
        first = random.randrange(1, self.scenario.steps)
        if self._fault == "restarts":
            others = list(self.scenario.honest[1:])
            hit = random.choice((others, random.sample(others, random.randint(0, len(others)))))
            second = min(first + random.randint(0, 6), self.scenario.steps)
            self._crashes_due = [(first, [LAGGARD], 2.0), (second, hit, 0.2)]

    def _handle(self, process: Process, epoch: int) -> None:
        super()._handle(process, epoch)
        if self._crashes_due and process.core.engine.position.step >= self._crashes_due[0][0]:
            _, members, most_s = self._crashes_due.pop(0)
            for member in members:
                self.schedule_crash(member)
                self.at(self.now + self.random.uniform(0.01, most_s), self.restart, member, self.random.random() < 0.2)

    def _heal(self) -> None:
        """Each fault ends by itself."""
