"""Checks the protocols' guarantees during a simulated run. A `Violation` names the broken guarantee."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import reduce
from itertools import combinations

import numpy as np
import torch

from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import TRIMMED_MEANS
from p2pnode.arrays.vectors import Vector
from p2pnode.config.recipe import contraction
from p2pnode.errors import P2PNodeError
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.effects import Certificate, Echo, Gathered, HeaderEcho, Message, Proposal, Ready, ReportFault
from p2pnode.protocols.header import Digest, PeerId, Slot, Verify
from p2pnode.protocols.steps.deferred import DEFERRED_MAX
from p2pnode.testbed.simulation.process import Process
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.training.parameters.rotation import exchange_basis

_ROUNDING = 1e-5
"""Rounding error of float32 sums, relative to the largest honest number."""

_BLOCK = 2**14
"""Coordinates processed at a time, so that dozens of vectors fit into the cache."""

_IN_RANGE = frozenset({*TRIMMED_MEANS, "median"})
"""Rules whose aggregate stays within the range of the honest values in each coordinate of the rule's basis."""


class Violation(P2PNodeError):
    """A simulated run broke a guarantee of the protocol. The attribute `guarantee` names which one."""

    code = "simulation.guarantee-violated"

    def __init__(self, guarantee: str, detail: str) -> None:
        super().__init__(f"{guarantee}: {detail}")
        self.guarantee = guarantee


class InvariantChecker:
    """Checks one run. Evidence must be valid for the network name `network`."""

    def __init__(self, scenario: Scenario, network: bytes, verify: Verify) -> None:
        self._scenario = scenario
        self.basis = Basis(())
        """This is the basis of the nodes' model, once they have one."""
        self._network = network
        self._verify = verify
        self._honest = frozenset(scenario.honest)
        self._statements: dict[tuple[object, ...], object] = {}
        self._values: dict[tuple[Slot, PeerId], Digest] = {}
        self._gathered: dict[Slot, dict[PeerId, Gathered]] = defaultdict(dict)
        self._inputs: dict[Slot, dict[PeerId, Vector]] = defaultdict(dict)
        self._outputs: dict[Slot, dict[PeerId, Vector]] = defaultdict(dict)
        self._delivered: dict[PeerId, Digest] = {}
        self._stored: dict[PeerId, set[Digest]] = defaultdict(set)
        self._convicted: dict[PeerId, set[PeerId]] = defaultdict(set)
        self._any_restarted = False
        self._reports_lost_until = -1
        """The last step whose witness reports a node may have forgotten in a crash."""
        self._contracted: set[Slot] = set()
        self._undone = set(range(scenario.steps))
        """Steps that no honest node completed, and that no honest node had to give up after a crash."""
        self._last_models: dict[PeerId, Vector] = {}
        steps = scenario.recipe.retained_steps + 2
        self._agreements_max = steps * len(scenario.recipe.exchanges)
        self._vectors_max = 3 * scenario.nodes * steps * scenario.recipe.slots(scenario.steps)
        self._neighbours: dict[tuple[int, PeerId], set[PeerId]] = defaultdict(set)
        """Whose values a node aggregated since a deal, where nodes exchange them in circles."""
        self._contractions = [
            None
            if scenario.recipe.circle
            else contraction(scenario.committee, exchange.broadcast, exchange.rule, exchange.stragglers_allowed)
            for exchange in scenario.recipe.exchanges
        ]

    # Messages.

    def said(self, me: PeerId, message: Message) -> None:
        """Check that an honest node never sends two conflicting messages, even after a crash."""
        match message:
            case Proposal(signed) if signed.header.origin == me:
                self._check_consistent(me, ("proposal", message.slot), signed.header.digest)
            case HeaderEcho(signed):
                self._check_consistent(me, ("echo", message.slot, message.origin), signed.header.digest)
                self._check_stored(me, signed.header.digest)
            case Ready(slot, origin, digest):
                self._check_consistent(me, ("ready", slot, origin), digest)
            case Certificate():
                self._check_certificate(message)

    def echoed(self, me: PeerId, echo: Echo, statement: bytes) -> None:
        """Check that a node echoes one vector of each origin. After a restart, it may sign that in another batch."""
        self._check_consistent(me, ("echo", echo.slot, echo.origin), statement)

    def _check_consistent(self, me: PeerId, place: tuple[object, ...], statement: object) -> None:
        known = self._statements.setdefault((me, *place), statement)
        if known != statement:
            raise Violation("consistency", f"{me} contradicts itself on {place}")

    def has(self, me: PeerId, digest: Digest) -> None:
        """Record that a node holds the vector with this digest."""
        self._stored[me].add(digest)

    def _check_stored(self, me: PeerId, digest: Digest) -> None:
        if digest not in self._stored[me]:
            raise Violation("availability", f"{me} echoes a vector that it does not hold")

    def _check_certificate(self, certificate: Certificate) -> None:
        """Check that every honest node whose echo is in the certificate held the vector."""
        statement = certificate.signed.header.echo().statement
        for member, signature in certificate.echoes:
            if member in self._honest and self._verify(member, statement, signature):
                self._check_stored(member, certificate.signed.header.digest)

    def accused(self, me: PeerId, accusation: ReportFault) -> None:
        if accusation.peer in self._honest:
            raise Violation("innocence", f"{me} accuses {accusation.peer}, an honest node: {accusation.fault}")
        if accusation.evidence is not None:
            holds = accusation.evidence.holds(self._network, self._verify)
            if not holds:
                raise Violation("evidence", f"{me} holds an invalid proof against {accusation.peer}")
            self._convicted[accusation.peer].add(me)

    # Aggregation.

    def proposed(self, me: PeerId, slot: Slot, vector: Vector) -> None:
        """Record an honest node's own value in a slot."""
        if self._contractions[slot.exchange] is not None and slot not in self._contracted:
            self._inputs[slot][me] = self._coordinates(slot, vector)

    def _coordinates(self, slot: Slot, vector: Vector) -> Vector:
        """Returns a vector in the basis of the slot's rule, in which range and contraction are proven."""
        basis = exchange_basis(self.basis, self._scenario.recipe, slot.step, slot.exchange)
        return vector if basis is None else basis.rotate(vector)

    def mixes(self, me: PeerId, gathered: Gathered) -> None:
        """Check the values that an honest node is about to aggregate."""
        slot, count = gathered.slot, len(gathered.values)
        exchange = self._scenario.recipe.exchanges[slot.exchange]
        kind = BROADCASTS[exchange.broadcast]
        absent = self._scenario.exchanging.f if exchange.stragglers_allowed is None else exchange.stragglers_allowed
        quorum = self._scenario.exchanging.n - absent  # computed independently of the code under test
        if count < quorum:
            raise Violation("quorum", f"{me} aggregates only {count} values in {slot}")
        if kind.consistent:
            for origin, digest in gathered.values:
                known = self._values.setdefault((slot, origin), digest)
                if known != digest:
                    raise Violation("consistency", f"nodes aggregate two different values of {origin} in {slot}")
        for origin, digest in gathered.values:
            proposed = self._statements.get((origin, "proposal", slot), digest)
            if proposed != digest:
                raise Violation("validity", f"{me} aggregates a value that honest {origin} did not propose in {slot}")
        self._check_circle(me, gathered)
        if kind.total and slot.step > self._reports_lost_until:
            for other, earlier in self._gathered[slot].items():
                shared = len(set(gathered.values) & set(earlier.values))
                if shared < quorum:
                    raise Violation("witness", f"{me} and {other} share only {shared} values in {slot}")
        self._gathered[slot][me] = gathered

    def _check_circle(self, me: PeerId, gathered: Gathered) -> None:
        """Check that a node takes values from one circle until the next deal."""
        recipe = self._scenario.recipe
        if recipe.circle is None:
            return
        members = self._neighbours[gathered.slot.step // recipe.slices, me]
        members |= {origin for origin, _ in gathered.values}
        if len(members) > recipe.circle.n:
            raise Violation("validity", f"{me} aggregates values from outside of its circle in {gathered.slot}")

    def mixed(self, me: PeerId, gathered: Gathered, rows: list[Vector], outcome: Vector) -> None:
        """Check an honest node's aggregate."""
        slot = gathered.slot
        exchange = self._scenario.recipe.exchanges[slot.exchange]
        members = [member for member, _ in gathered.values]
        outcome = self._coordinates(slot, outcome)
        honest = [
            self._coordinates(slot, row) for member, row in zip(members, rows, strict=True) if member in self._honest
        ]
        if exchange.rule != "mean" and self._is_tolerated(len(members) - len(honest)):
            own = rows[members.index(me)] if me in members else None
            self._check_range(me, slot, exchange.rule, honest, own, outcome)
        if self._contractions[slot.exchange] is not None and me in members and slot not in self._contracted:
            self._outputs[slot][me] = outcome
            if len(self._outputs[slot]) == len(self._honest):
                self._check_contraction(slot)

    def _is_tolerated(self, byzantine: int) -> bool:
        """Whether no more nodes are Byzantine than the recipe tolerates: of all, or of those that a circle gathered."""
        if self._scenario.recipe.circle is None:
            byzantine = len(self._scenario.byzantine_members)
        return byzantine <= self._scenario.exchanging.f

    def _check_range(
        self, me: PeerId, slot: Slot, rule: str, honest: list[Vector], own: Vector | None, outcome: Vector
    ) -> None:
        if rule in _IN_RANGE or own is None:
            low, high = _range(honest)
            slack = _slack(low, high)
            if not ((outcome >= low - slack).all() and (outcome <= high + slack).all()):
                raise Violation("validity", f"{me} left the honest range in {slot}: {outcome} of {np.stack(honest)}")
        elif rule == "nearest-neighbour":
            self._check_distance(me, slot, _distance(outcome, own), honest, ((row, own) for row in honest))
        elif rule == "minimum-diameter":
            moved = min(_distance(outcome, row) for row in honest)
            self._check_distance(me, slot, moved, honest, combinations(honest, 2))

    def _check_distance(
        self, me: PeerId, slot: Slot, moved: float, honest: list[Vector], pairs: Iterable[tuple[Vector, Vector]]
    ) -> None:
        """Check that some two honest vectors are at least as far apart as `me` moved."""
        reach = 0.0
        for one, other in pairs:  # the first pair is usually enough
            reach = max(reach, _distance(one, other))
            if moved <= reach:
                return
        if moved > reach + _slack(*_range(honest)):
            raise Violation("validity", f"{me} moved by {moved} in {slot}, honest values are within {reach}")

    def _check_contraction(self, slot: Slot) -> None:
        """Check that aggregation brought the honest nodes closer together, by the proven ratio."""
        ratio = self._contractions[slot.exchange]
        outputs, inputs = self._outputs.pop(slot), self._inputs.pop(slot, {})
        self._contracted.add(slot)
        assert ratio is not None, "outputs are kept only where a theorem gives a ratio"
        if not outputs.keys() <= inputs.keys() or (
            self._scenario.recipe.total and slot.step <= self._reports_lost_until
        ):
            return
        per_coordinate = self._scenario.recipe.exchanges[slot.exchange].rule in TRIMMED_MEANS
        if not per_coordinate and 2 * _radius(outputs) <= float(ratio) * _radius(inputs):
            return  # a diameter is one to two radii, so this usually avoids comparing all pairs
        before, after = _spread(inputs, per_coordinate=per_coordinate), _spread(outputs, per_coordinate=per_coordinate)
        closer = bool((after <= float(ratio) * before + _slack(*_range(list(inputs.values())))).all())
        if not closer:
            raise Violation("agreement", f"the honest spread went from {before} to {after} in {slot}")

    def committed(self, me: PeerId, step: int, model: Vector) -> None:
        """Check the random model of an honest node (see `RandomLearner`), of which each step exchanges a slice.

        Element i stays in [i, i+1], and after the last step the models are as near as one aggregation brings them.
        """
        recipe, ratio = self._scenario.recipe, self._contractions[0]
        liars_tolerated = self._is_tolerated(len(self._scenario.byzantine_members))
        if recipe.slices == 1 or recipe.exchanges[0].rule not in _IN_RANGE or not liars_tolerated:
            return
        if recipe.rotates:
            if recipe.wire_dtype != "float32":  # Rounding the values moves the coordinates out of their intervals.
                return
            model = self.basis.rotate(model)
        offsets, slack = model - np.arange(len(model)), _ROUNDING * len(model)
        if offsets.min() < -slack or offsets.max() > 1 + slack:
            raise Violation("validity", f"{me} has other elements in the place of its own after step {step}: {model}")
        if step + 1 < self._scenario.steps:
            return
        self._last_models[me] = model
        spread = _spread(self._last_models, per_coordinate=True)
        if ratio is not None and not self._any_restarted and (spread > float(ratio) + slack).any():
            raise Violation("agreement", f"the last honest models are apart by {spread}")

    # Runs.

    def restarted(self, stopped_in: int = 0, resumes_in: int = 0) -> None:
        """Record that a node restarted: it may have lost its witness reports, delivered vectors and reserved steps."""
        self._any_restarted = True
        self._reports_lost_until = max(self._reports_lost_until, stopped_in)
        self._undone -= set(range(stopped_in, resumes_in))

    def completed(self, step: int) -> None:
        """Record that an honest node completed a step."""
        self._undone.discard(step)

    def worked(self) -> None:
        """Check that Byzantine nodes cost at most an eighth of the steps, and check the slots that some skipped."""
        steps = self._scenario.steps
        if not self._scenario.alone and 8 * len(self._undone) > steps:
            raise Violation("work", f"no honest node took {len(self._undone)} of {steps} steps: {sorted(self._undone)}")
        for slot in sorted(self._outputs):
            self._check_contraction(slot)

    def delivered(self, me: PeerId, digest: Digest) -> None:
        """Check what an honest node delivers in a run of a single broadcast."""
        for origin in self._honest:
            if self._statements.get((origin, "proposal", Slot(0)), digest) != digest:
                raise Violation("validity", f"{me} delivers a value that honest {origin} did not propose")
        kind = BROADCASTS[self._scenario.recipe.exchanges[0].broadcast]
        if kind.consistent:
            others = set(self._delivered.values()) - {digest}
            if others:
                raise Violation("consistency", f"{me} delivers a different value than other nodes")
        self._delivered[me] = digest

    def bounded(self, process: Process) -> None:
        """Check that a node's memory use is within the bounds that its recipe, n and f allow."""
        me, protocol, held = process.member, process.steps.protocol, len(process.steps.vectors)
        agreements, deferred = len(protocol.agreements), protocol.deferred.longest_queue
        if agreements > self._agreements_max:
            raise Violation("memory", f"{me} keeps {agreements} agreements")
        if deferred > DEFERRED_MAX:
            raise Violation("memory", f"{me} defers {deferred} messages of one peer")
        if held > self._vectors_max:
            raise Violation("memory", f"{me} holds {held} vectors")

    def ended(self, finished: set[PeerId], origin: PeerId | None) -> None:
        """Check that every honest node finished after healing. `origin` is set for a single broadcast only."""
        missing = sorted(self._honest - finished)
        if missing and (origin is None or origin in self._honest):
            raise Violation("liveness", f"{missing} did not finish")
        total = BROADCASTS[self._scenario.recipe.exchanges[0].broadcast].total and not self._any_restarted
        if missing and finished and total:
            raise Violation("totality", f"{sorted(finished)} delivered, {missing} did not")

    def told(self) -> None:
        """Check that all honest nodes hold the same proofs, once no message is in transit."""
        for accused, holders in sorted(self._convicted.items()):
            missing = sorted(self._honest - holders)
            if missing:
                raise Violation("evidence", f"{missing} hold no proof against {accused}, {sorted(holders)} do")


def diameter(vectors: Sequence[Vector]) -> float:
    """The largest Euclidean distance between two vectors, from sums in float64."""
    gram = torch.zeros(len(vectors), len(vectors), dtype=torch.float64, device="cpu")
    for start in range(0, len(vectors[0]), _BLOCK):
        rows = torch.from_numpy(np.stack([vector[start : start + _BLOCK] for vector in vectors])).double()
        rows -= rows[0].clone()  # avoids cancellation where distances are small and vectors are large
        gram += rows @ rows.T
    norms = gram.diagonal()
    return float((norms[:, None] + norms - 2 * gram).max().sqrt())


def _spread(vectors: dict[PeerId, Vector], *, per_coordinate: bool) -> Vector:
    rows = [vectors[member] for member in sorted(vectors)]
    if not per_coordinate:
        return np.array([diameter(rows)], np.float32)
    low, high = _range(rows)
    return high - low


def _radius(vectors: dict[PeerId, Vector]) -> float:
    first = vectors[min(vectors)]
    return max(_distance(first, vector) for vector in vectors.values())


def _range(vectors: list[Vector]) -> tuple[Vector, Vector]:
    return reduce(np.minimum, vectors), reduce(np.maximum, vectors)


def _slack(low: Vector, high: Vector) -> float:
    """The largest rounding error of vectors in this range."""
    return _ROUNDING * (1.0 + max(-float(low.min()), float(high.max())))


def _distance(one: Vector, other: Vector) -> float:
    return float(np.linalg.norm(one - other))
