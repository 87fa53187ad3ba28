"""Keeps the privacy budget of simulated members, over crashes and changes of the network.

Each honest member has a real `Ledger`, which learns what the member has signed and saved. The checker counts by itself
which sums the member has sent. Nobody trains, so a sum has the rate and the noise that the ledger chose for it.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import lru_cache

from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError
from p2pnode.findings import unless_bad
from p2pnode.node.events import Action, Event
from p2pnode.node.rounds.payloads import recover
from p2pnode.protocols.effects import Proposal
from p2pnode.protocols.header import Digest, PeerId
from p2pnode.protocols.rounds.effects import SendRound, UpdateKept
from p2pnode.protocols.rounds.messages import RoundMessage
from p2pnode.protocols.rounds.plan import OPENING, TRAINING
from p2pnode.protocols.steps.effects import Started
from p2pnode.testbed.attacks.rounds.delays import LinkAction
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.links import Delivery
from p2pnode.testbed.simulation.process import Process
from p2pnode.testbed.simulation.rounds.consortium import SAMPLES
from p2pnode.testbed.simulation.rounds.machine import RoundDisk
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.training.differential_privacy.accountant import Spending, epsilon
from p2pnode.training.differential_privacy.ledger import Ledger, PrivateRun

_KEY = bytes(32)
"""All ledgers have this key, so that members with the same history share one answer of the slow accountant."""

_ROUNDING = 1e-6
"""Relative error of an ε that is computed from the same sums in other groups."""

_epsilon = lru_cache(maxsize=4096)(epsilon)


@dataclass
class _Home:
    """One member's account.

    Args:
        runs: the entries of its ledger, by network.
        disks: its disk in each network.
        unused: the first step in which its present process draws samples.
        made: the sums in each update for which it drew samples.
        sent: those of these updates that it has proposed.
    """

    runs: dict[bytes, PrivateRun] = field(default_factory=dict)
    disks: dict[bytes, RoundDisk] = field(default_factory=dict)
    unused: int = 0
    made: dict[Digest, Spending] = field(default_factory=dict)
    sent: set[Digest] = field(default_factory=set)


class BudgetChecker:
    """Checks all networks of one private run. Its methods take what honest nodes do, and name a member by its key."""

    def __init__(self) -> None:
        self._homes: dict[str, _Home] = defaultdict(_Home)
        self._entries: dict[tuple[object, ...], PrivateRun] = {}

    def starts(self, key: str, genesis: Genesis, disk: RoundDisk) -> None:
        """Check that a member's ledger lets it start in a network, and store its entry as a node does."""
        home, network = self._homes[key], genesis.network
        home.disks[network] = disk
        used_steps = {of: one.unsigned for of, one in home.disks.items() if one.unsigned}
        if saved := max((slot.step + 1 for slot in recover(disk.log).own), default=0):
            used_steps[network] = max(disk.unsigned, saved)
        run = self._entry(genesis, Ledger(_KEY, dict(home.runs), used_steps))
        if network not in used_steps:
            home.runs[network] = run
        home.unused = max(run.first_step, used_steps.get(network, 0))

    def made(self, key: str, network: bytes, step: int, update: Digest) -> None:
        home = self._homes[key]
        if step >= home.unused:
            run = home.runs[network]
            home.made[update] = Spending(run.sample_rate, run.noise_multiplier, run.local_steps, run.shared)

    def sent(self, key: str, update: Digest) -> None:
        home = self._homes[key]
        if update in home.made:
            home.sent.add(update)

    def spent(self, genesis: Genesis) -> dict[str, float]:
        """Returns the ε of all sums that each member has sent, at the δ of this genesis."""
        budget, delta = genesis.training.privacy, genesis.training.delta
        spent = {}
        for key, home in self._homes.items():
            counts = Counter(each for update, each in home.made.items() if update in home.sent)
            sums = tuple(replace(each, sums=count * each.sums) for each, count in counts.items())
            spent[key] = _epsilon(sums, delta, budget)
        return spent

    def ended(self, genesis: Genesis) -> None:
        """Check that no member has spent more than the budget of the run's first genesis."""
        budget, most = genesis.training.privacy, max(self.spent(genesis).values(), default=0.0)
        if budget is not None and most > (1 + _ROUNDING) * budget:
            raise Violation("budget", f"a member has sent sums with ε = {most:.4g}, and agreed to {budget:g}")

    def _entry(self, genesis: Genesis, ledger: Ledger) -> PrivateRun:
        question = genesis.network, tuple(ledger.runs.items()), tuple(ledger.used_steps.items())
        if question not in self._entries:
            try:
                unless_bad(ledger.conflicts(genesis))
                self._entries[question] = ledger.entry(genesis, genesis.training.local_batch, SAMPLES)
            except ConfigError as error:
                first, steps = genesis.first_step, genesis.training.steps
                network = f"the network of the steps from {first} to {steps}"
                raise Violation("no refusal", f"an honest member refuses {network}: {error}") from error
        return self._entries[question]


class AccountedNetwork(RoundNetwork):
    """A network with a real genesis. If that is private, `budget` learns what the honest members do."""

    _troubles = ("",)
    _further_rounds = (OPENING,)
    """A real node drops the results of closing rounds in the next network. A `HashReplica` could not."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None,
        genesis: Genesis,
        budget: BudgetChecker,
    ) -> None:
        self.genesis, self.budget = genesis, budget
        self._name = genesis.network
        self._accounts: dict[PeerId, str] = {}
        if genesis.training.privacy is not None:
            self._accounts = {member: genesis.members[member].public_key for member in scenario.honest}
        super().__init__(scenario, seed, watch)

    def _enqueue(self, process: Process, event: Event) -> None:
        if (key := self._accounts.get(process.member)) is not None:
            match event:
                case Started() if isinstance(process.disk, RoundDisk):
                    self.budget.starts(key, self.genesis, process.disk)
                case UpdateKept(slot, digest, _, True) if slot.exchange == TRAINING:
                    self.budget.made(key, self._name, slot.step, digest)
        super()._enqueue(process, event)

    def _perform(self, process: Process, action: Action | LinkAction) -> None:
        if (key := self._accounts.get(process.member)) is not None:
            match action:
                case SendRound(RoundMessage(_, Proposal(signed))):
                    self.budget.sent(key, signed.header.digest)
        super()._perform(process, action)
