"""Checks the guarantees of a change during a simulated run, and knows which of them hold after it.

The bound on the delay is a promise to users, so it is not computed from the protocol's constants.
"""

from collections import Counter

from p2pnode.config.changes import ChangeDocument, handover_risk, next_genesis
from p2pnode.protocols.change import Change
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.proposals import Proposal
from p2pnode.testbed.simulation.scenario import Scenario

DELAY_MAX = 32
"""A change takes effect at most so many steps after a step in which an honest member signed its stop."""

OF_THE_HANDOVER = frozenset({"liveness", "one model"})
"""The guarantees of the old network that rest on the next network's f, once the change is decided."""

OF_ONE_SITE = frozenset({"budget", "no refusal", "secrecy", "fresh masks"})
"""The guarantees that a site keeps by itself, however many members lie."""


class ChangeChecker:
    """Checks one run. Its methods take what honest nodes do.

    Attributes:
        change: the decided one.
    """

    def __init__(self, scenario: Scenario, proposal: Proposal) -> None:
        self.change: Change | None = None
        self._scenario = scenario
        self._proposal = proposal
        self._undecided = set(scenario.honest)
        self._reached = Counter[PeerId]()
        self._stops: dict[tuple[PeerId, int], int] = {}
        """The step in which a member signed its stop. A crash can lose a stop that the member has not sent."""
        genesis = proposal.genesis
        following = next_genesis(genesis, proposal.change, genesis.first_step)
        keys = {member.public_key for member in following.members}
        self._removed = {index for index, member in enumerate(genesis.members) if member.public_key not in keys}
        faulty = len(set(scenario.byzantine_members) - self._removed)
        # Sites that share their noise agree to no lower f during a run. Other sites are told, and may refuse.
        was_told = not scenario.recipe.shares_noise and scenario.byzantine <= scenario.f
        self._exceeds_f = was_told and faulty > following.f
        self._may_stall = faulty > 0 and handover_risk(genesis, following) is not None

    def is_promised(self, violation: Violation, *, in_next_network: bool, handed_over: bool) -> bool:
        """Whether the broken guarantee was promised to the sites, by the f that each agreed to.

        A change can leave the conditions of a guarantee in two ways, and the product warns of both. Without shared
        noise, more faulty members may stay than a lower f tolerates. And so few members may stay that a faulty one
        among them can stall the handover. That begins when an honest member has the last state.

        Args:
            handed_over: whether all honest members of the next network have had its state.
        """
        if self.change is None:
            return True
        if self._exceeds_f and in_next_network:
            return violation.guarantee in OF_ONE_SITE
        if self._exceeds_f:
            return violation.guarantee not in OF_THE_HANDOVER
        in_handover = self.change.step in self._reached.values() and not handed_over
        return not (self._may_stall and in_handover and violation.guarantee == "liveness")

    def reached(self, me: PeerId, step: int) -> None:
        self._reached[me] = max(self._reached[me], step)
        if self.change is not None and step > self.change.step:
            raise Violation("one history", f"{me} takes a step of the next network")

    def stopped(self, me: PeerId, stop: int) -> None:
        self._stops.setdefault((me, stop), self._reached[me])

    def decided(self, me: PeerId, change: Change) -> None:
        self.change = self.change or change
        self._undecided.discard(me)
        if change != self.change:
            raise Violation("one history", f"{me} decides another change")
        members = self._proposal.genesis.members
        proven = ChangeDocument.decode(change.document, "the decided change").proven
        if accused := [member for member in self._scenario.honest if members[member].name in proven]:
            raise Violation("innocence", f"{me} decides a change that calls the honest members {accused} equivocators")
        if change.document != self._proposal.change.encoded:
            raise Violation("owners decide", f"{me} decides a change that no honest owner has approved")
        if not self._stops:
            raise Violation("quorum", f"{me} decides a change before any honest member has signed a stop")
        if change.step > (signed_in := max(self._stops.values())) + DELAY_MAX:
            raise Violation(
                "late change",
                f"the honest members signed their stops by step {signed_in}, and the change takes effect in step "
                f"{change.step}; the bound is {DELAY_MAX} steps",
            )

    def ended(self, *, has_moved: bool) -> None:
        """Check that the honest members have decided the change, even if they could not finish.

        Args:
            has_moved: whether an honest member has left for the next network. It refuses removed members from then on,
                so these may never learn the decision.
        """
        if undecided := sorted(self._undecided - self._removed if has_moved else self._undecided):
            raise Violation("liveness", f"{undecided} never decide the change")
