"""Forecasts the cost of a network: tolerated Byzantine nodes, bytes, memory, and seconds per step.

`p2pnode.testbed.planning.calibration` measures the processor time of each part of a step. The formulas are those of
docs/reference/cost.md, for a network without faults.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from decimal import Decimal

from p2pnode.config.identity.batch_signatures import HASH_BYTES, enabled_for, signatures
from p2pnode.config.recipe import Recipe, proven
from p2pnode.errors import ConfigError
from p2pnode.masking.scheme import Scheme
from p2pnode.node.rounds.learning import default_log_bytes
from p2pnode.node.rounds.masked.member import scheme_of
from p2pnode.outputs.forecast import ToleranceJson
from p2pnode.protocols.circle import RISK_MAX, most_byzantine
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import BATCH_MAX
from p2pnode.protocols.rounds.transfers.retention import Retention
from p2pnode.storage.cold_vectors import COLD_BYTES_MIN
from p2pnode.storage.round_log import LARGE_BYTES
from p2pnode.storage.vector_store import CODES_VECTORS_MAX
from p2pnode.testbed.planning.masks import fetched_bytes, opening_bytes
from p2pnode.testbed.simulation.cost import of_step, transfers_of_step
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.updates.payload import UpdateFormat

HANDLING = 16.0
"""Cost of one sent and one received protocol message, relative to a message on a bare TLS connection.

Both are Python, so the ratio holds on other machines. This and the next three factors are fitted to the processor time
of testnets: `trimmed` with n = 5 and 7, and `monna` with n = 7, each with the digits and the convolutional network."""

TAKING = 30.0
"""The same for one sent and one received vector, besides its bytes."""

SETTLING = 140.0
"""The same for the rest of a step: threads, history, log, status and checkpoints."""

CARRYING = 1.7
"""Cost of a byte of a vector, relative to a byte on a bare connection."""

ON_A_LINK = 1.14
"""Transfer time relative to bytes / bandwidth: 6 % for headers and acknowledgements, 7 % unused by several connections.
Measured with five hosts at 100 Mbit/s."""

CHAIN_VECTORS = 3 + CODES_VECTORS_MAX
"""A codec adds the node's own base, its rounding error, one vector that it decodes, and the codes that it keeps."""

PARAMETERS_MAX = 10**13

Aggregation = tuple[str, int]
"""(rule, number of vectors)."""

OUTER_STEP = "outer step"
"""In place of the rule: all that `consensus` computes with the updates of a round."""


@dataclass(frozen=True, slots=True)
class Calibration:
    """Processor seconds of each part of a step on this machine.

    Args:
        gradient: all local steps of one step.
        aggregating: by rule and number of vectors, with the copy into the model.
        signing, checking: of one signature.
        hashing: of one byte of a received vector, with the check that it is finite.
        carrying: of one byte of a vector between two processes, both ends together.
        message: of a small message, both ends together.
        evaluation: of the model during training.
        cores: that the nodes on this machine get together.
        writing: of one byte to a file, until it is durable.
        gpus: that the nodes on this machine share, or 0 if they train on the CPU. With GPUs, `gradient` and
            `evaluation` are elapsed seconds.
        encoding, decoding: of one vector's difference, if `trimmed` has a codec.
    """

    gradient: float
    aggregating: Mapping[Aggregation, float]
    signing: float
    checking: float
    hashing: float
    carrying: float
    message: float
    evaluation: float
    cores: float
    writing: float = 0.0
    gpus: int = 0
    encoding: float = 0.0
    decoding: float = 0.0


@dataclass(frozen=True, slots=True)
class Workload:
    """A planned network.

    Args:
        committee: n and f.
        recipe: the exchanges of a step.
        length: elements of a vector.
        steps: learning steps. Forecasts are for the last one, whose cost can be higher.
        evaluations: during the whole run.
    """

    committee: Committee
    recipe: Recipe
    length: int
    steps: int
    evaluations: int

    @property
    def exchanging(self) -> Committee:
        """The members that exchange vectors with each other: all, or a circle."""
        return self.recipe.exchanging(self.committee)

    @property
    def held_bytes(self) -> int:
        """Of a peer's vector in memory. Updates stay encoded."""
        consensus = self.recipe.consensus
        if consensus is None:
            return 4 * self.length
        return (self.scheme or UpdateFormat(consensus.codec, self.length)).nbytes

    @property
    def scheme(self) -> Scheme | None:
        """Of secure aggregation."""
        return scheme_of(self.recipe, self.committee, self.length)

    @property
    def aggregations(self) -> tuple[Aggregation, ...]:
        """Returns one aggregation for each sub-round of the last step.

        A node that waits after its quorum gets all vectors. The wait that grows with a step is only in its first slot.
        """
        recipe, members = self.recipe, self.exchanging
        if recipe.consensus is not None:
            return ((OUTER_STEP, self.committee.n),)
        slots = [exchange for exchange in recipe.exchanges for _ in range(exchange.sub_rounds(self.steps - 1))]
        waiting = len(slots) if recipe.patience_s else int(recipe.patience_max_s > 0)
        return tuple((one.rule, members.n if at < waiting else one.quorum(members)) for at, one in enumerate(slots))


@dataclass(frozen=True, slots=True)
class OperationCounts:
    """The operations of one node in one step.

    Args:
        messages: sent; it receives as many.
        bytes: sent in messages and vectors, without frames and TLS.
        vectors: the part of `bytes` in vectors.
        signed, checked: signatures made and verified.
        slots: sub-rounds.
    """

    messages: int
    bytes: int
    vectors: int
    signed: int
    checked: int
    slots: int


@dataclass(frozen=True, slots=True)
class TimeBreakdown:
    """Processor seconds of one node in one step."""

    gradient: float
    aggregating: float
    hashing: float
    signatures: float
    carrying: float
    handling: float
    evaluation: float
    journal: float = 0.0

    @property
    def own(self) -> float:
        """Work between exchanges."""
        return self.gradient + self.aggregating + self.evaluation

    @property
    def exchange(self) -> float:
        """Work for exchanges."""
        return self.hashing + self.signatures + self.carrying + self.handling + self.journal


def tally(network: Workload) -> OperationCounts:
    """The operations of one node in the last step, without faults."""
    n, quorum, last = network.exchanging.n, network.exchanging.gather_quorum, network.steps - 1
    scenario = Scenario(network.committee.n, 0, network.committee.f, network.recipe, (), (), "", network.steps)
    cost = of_step(scenario, network.length, last)
    if network.recipe.consensus is not None:
        # It signs its header, a listing, two votes, and its echoes in batches. It checks these of each peer once.
        batches = _batches(quorum - 1) + _batches(n - quorum)
        signed, vectors = 4 + len(batches), (n - 1) * network.held_bytes + fetched_bytes(network.scheme)
        # An echo names all headers of its batch. It travels once by itself, and a quorum of them in each certificate.
        names = network.committee.echo_quorum * sum(size**2 for size in batches if size > 1)
        nbytes = cost.bytes // n + HASH_BYTES * names
        if network.scheme is None:
            nbytes -= (n - 1) * UpdateFormat(network.recipe.consensus.codec, network.length).compressible_bytes
        return OperationCounts(cost.messages // n, nbytes, vectors, signed, (n - 1) * signed, 1)
    signed = checked = slots = names = 0
    for exchange in network.recipe.exchanges:
        rounds = exchange.sub_rounds(last)
        echoed = exchange.broadcast == "signed-echo"
        slots += rounds
        together = exchange.echo_batch_size(network.committee) if echoed and enabled_for(network.committee.n) else 0
        joint, alone = signatures(together), n - 1 - together if echoed else 0
        signed += rounds * (1 + joint + alone)
        checked += rounds * (n - 1) * (1 + (joint if together or not echoed else quorum - 1))
        if together > joint:  # batch signatures carry the names of their headers
            names += rounds * (n - 1) * network.committee.echo_quorum * together // joint
    vectors = (n - 1) * transfers_of_step(network.recipe, network.length, last)[0]
    nbytes = cost.bytes // network.committee.n + HASH_BYTES * names
    return OperationCounts(cost.messages // network.committee.n, nbytes, vectors, signed, checked, slots)


def _batches(echoes: int) -> list[int]:
    """Returns the number of echoes under each signature, if a node signs so many at once."""
    return [min(BATCH_MAX, echoes - first) for first in range(0, echoes, BATCH_MAX)]


def memory(network: Workload, *, in_place: bool = True) -> tuple[int, int]:
    """Bytes of vectors that a node holds: with all nodes in the same slot, and with all others one slot ahead.

    Libraries, activations, and up to 96 MiB of old vectors are extra. `in_place` is that of `footprint`.
    """
    others, slots = network.exchanging.n - 1, network.recipe.slots(network.steps - 1)
    if (consensus := network.recipe.consensus) is not None:
        model = 4 * network.length
        is_cold = in_place and model >= COLD_BYTES_MIN and network.scheme is None
        state = model * (1 + bool(consensus.outer_momentum) + (not is_cold))  # with the residual
        held = state + (others + 1) * network.held_bytes + opening_bytes(network.scheme)
        return held, held + others * network.held_bytes
    level = others + slots + 4 * network.recipe.slices  # of the node's own, four are as long as the model
    level += CHAIN_VECTORS * (network.recipe.codec is not None)
    return 4 * network.length * level, 4 * network.length * (level + others)


def share(network: Workload, machine: Calibration) -> TimeBreakdown:
    """Processor seconds of one node in the last step."""
    counts = tally(network)
    aggregating = sum(machine.aggregating[aggregation] for aggregation in network.aggregations)
    hashed = counts.slots * network.exchanging.n * network.held_bytes
    if network.recipe.codec is not None:  # The peers' codes arrive together, so no transfer hides their decoding.
        aggregating += machine.encoding + (network.exchanging.n - 1) * machine.decoding
        hashed = counts.slots * network.held_bytes + counts.vectors
    return TimeBreakdown(
        machine.gradient,
        aggregating,
        hashed * machine.hashing,
        counts.signed * machine.signing + counts.checked * machine.checking,
        CARRYING * counts.vectors * machine.carrying,
        (HANDLING * counts.messages + TAKING * counts.slots * (network.exchanging.n - 1) + SETTLING) * machine.message,
        network.evaluations / network.steps * machine.evaluation,
        _journal_seconds(network, machine),
    )


def _journal_seconds(network: Workload, machine: Calibration) -> float:
    """Of `consensus`: to log a round's updates, to check large ones when they are read, and a share of a checkpoint."""
    if (consensus := network.recipe.consensus) is None:
        return 0.0
    logged = network.committee.n * network.held_bytes + fetched_bytes(network.scheme)
    read = logged + network.held_bytes if network.held_bytes >= LARGE_BYTES else 0
    state = 4 * network.length * (2 if consensus.outer_momentum else 1)
    room = default_log_bytes(network.length, state, 0, trainer=False)
    saved = state / Retention.within(room // logged).unsaved
    return (logged + saved) * machine.writing + (read + saved) * machine.hashing


def step_seconds(network: Workload, machine: Calibration, link: float | None) -> float:
    """Seconds of a step. `link`: bits per second of each node's link; None if all nodes share this machine."""
    if link is None:
        return step_seconds_colocated(network, machine)
    return step_seconds_distributed(network, machine, link)


def step_seconds_colocated(network: Workload, machine: Calibration) -> float:
    """Seconds of a step with all nodes on this machine: their total work divided by the cores.

    With more cores than nodes, it is the time of one node alone. The nodes of one GPU take turns on it.
    """
    one, n = share(network, machine), network.committee.n
    on_a_gpu = -(-n // machine.gpus) * (one.gradient + one.evaluation) if machine.gpus else 0.0
    return max(on_a_gpu, (one.own + one.exchange) * max(1.0, n / machine.cores))


def step_seconds_distributed(network: Workload, machine: Calibration, link: float) -> float:
    """Seconds of a step with one node per machine, and links of so many bits per second each way, without latency.

    Work for exchanges overlaps with the transfer. Gradients overlap only with staleness 1, or with `overlap`: then the
    recipe's `steps_ahead` do, except in the last round of the run.
    """
    one = share(network, machine)
    wire = ON_A_LINK * 8 * tally(network).bytes / link
    if ahead := network.recipe.steps_ahead():
        hidden = min(exchange_seconds(network, machine, link), one.gradient * ahead / network.recipe.local_steps)
        return one.own + max(wire, one.exchange) - hidden * (1 - 1 / network.steps)
    if network.recipe.staleness:
        return one.aggregating + one.evaluation + max(wire, one.exchange + one.gradient)
    return one.own + max(wire, one.exchange)


def exchange_seconds(network: Workload, machine: Calibration, link: float) -> float:
    """From a node's last gradient of a step to its next model, between machines."""
    one = share(network, machine)
    return one.aggregating + max(ON_A_LINK * 8 * tally(network).bytes / link, one.exchange)


def tolerated(network: Workload) -> list[ToleranceJson]:
    """The tolerated Byzantine nodes and the theorem of each exchange."""
    circle = network.recipe.circle
    if circle is not None:
        [exchange] = network.recipe.exchanges
        needs = f"at most {circle.f} of {circle.n} in each circle, with probability {float(1 - RISK_MAX):.2%}"
        tolerates = most_byzantine(network.committee.n, circle.n - 1)
        return [
            {
                "what": exchange.what,
                "rule": exchange.rule,
                "broadcast": exchange.broadcast,
                "sub_rounds": 1,
                "needs": needs,
                "tolerates": tolerates,
                "source": "proof in protocols/circle.py",
            }
        ]
    return [
        {
            "what": exchange.what,
            "rule": exchange.rule,
            "broadcast": exchange.broadcast,
            "sub_rounds": exchange.sub_rounds(network.steps - 1),
            "needs": str(bound),
            "tolerates": bound.tolerated(network.committee.n),
            "source": bound.source,
        }
        for exchange, bound in zip(network.recipe.exchanges, proven(network.recipe, network.committee), strict=True)
    ]


def parameter_count(text: str) -> int:
    """Returns the number that a text such as `7B`, `1.5M`, `3e8` or `25,000` states.

    Raises:
        ConfigError: if it has another form, or is no whole number from 1 to `PARAMETERS_MAX`.
    """
    digits = r"(?:[0-9]{1,20}|[0-9]{1,3}(?:[,_][0-9]{3}){1,6})(?:\.[0-9]{1,20})?(?:e\+?[0-9]{1,2})?"
    count = Decimal(0)
    if match := re.fullmatch(rf"({digits})([kmbgt]?)", text.strip().lower()):
        count = Decimal(match[1].replace(",", "")) * 1000 ** {"": 0, "k": 1, "m": 2, "b": 3, "g": 3, "t": 4}[match[2]]
    if not 1 <= count <= PARAMETERS_MAX or count % 1:
        raise ConfigError(
            f"--parameters {text!r}: no whole number from 1 to 10T",
            remedy="write it as 25000, 125M or 7B",
            code="plan.invalid-parameters",
        )
    return int(count)


def bits_per_second(text: str) -> float:
    """The bandwidth, such as `100Mbit`.

    Raises:
        ConfigError: if it has another form.
    """
    match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([kMG])bit", text)
    if match is None or float(match[1]) == 0:
        raise ConfigError(
            f"link = {text!r}: no bandwidth",
            remedy="write 100Mbit or 1Gbit, in bits per second",
            code="plan.invalid-bandwidth",
        )
    return float(match[1]) * {"k": 1e3, "M": 1e6, "G": 1e9}[match[2]]
