"""Finds how a site has trained otherwise than its undisturbed twin, apart from the steps that it has missed."""

import math
from itertools import pairwise

from tests.accidents import twins
from tests.accidents.draws import ABSENCE, EPOCH, LOCAL_STEPS, ROUNDS, ROUNDS_AWAY
from tests.accidents.networks import events_of
from tests.accidents.traces import BUFFERS, OPTIMIZER, SCALER, SCORES

RATE, BATCHES, REFUSAL = "rate", "batches", "refusal"
OLD_LENGTH, SAVED_LENGTH = "schedule of the former length", "schedule of the checkpoint's length"

ROUNDS_LOST_MAX = 2


def not_finite(part):
    return f"{part} not finite"


def differences(trace):
    """Returns a description of each difference by its name."""
    numbered = list(_numbered(trace))
    found = [*_of_rates(trace, numbered), *_of_batches(trace, numbered), *_of_resets(trace), *_of_finiteness(trace)]
    if trace.error is not None:
        found.append((_cause(trace), f"it ends with {type(trace.error).__name__}: {trace.error}"))
    return dict(reversed(found))


def _cause(trace):
    """Returns the difference that has ended a site. `OneCycleLR` raises an exception beyond its length."""
    if trace.draw.kind != "length" or not str(trace.error).startswith("Tried to step") or trace.draw.is_task:
        return REFUSAL
    return OLD_LENGTH if trace.length < trace.planned else SAVED_LENGTH if trace.draw.has_checkpoint else REFUSAL


def rounds_lost(trace):
    """Returns the rounds in which the site's update was discarded or frozen, and those that its skipped steps fill."""
    lost = {event["step"] for event in events_of(trace.home) if event["event"] == "update discarded"}
    taken = [step for step in trace.steps if not step.skipped]
    lost |= {step.round for step in taken} - {step.round for step in taken if not step.idle}
    skips = 0 if trace.draw.is_task else len(trace.steps) - len(taken)
    return len(lost) + math.ceil(skips / LOCAL_STEPS)


def _numbered(trace):
    """Yields each step with the number of its network step.

    A task that returns may train in a stale round before it learns of its peers' round. Its batch then shows which
    of the rounds in between it was.
    """
    batches = twins.batches(trace)
    for step in trace.steps:
        index = min(step.index, LOCAL_STEPS - 1)
        numbers = [(step.round - back) * LOCAL_STEPS + index for back in range(step.passed + 1)]
        yield next((number for number in numbers if batches[number] == step.batch), numbers[0]), step


def _lead(trace):
    """Returns the steps by which a script may be ahead in its plan: it has taken them, but no round counts them."""
    draw = trace.draw
    if draw.is_task:
        return 0
    stopped = trace.start and draw.kind != "length"
    return sum(step.skipped for step in trace.steps) + (draw.step if stopped else 0)


def _of_rates(trace, numbered):
    draw, first_steps = trace.draw, ROUNDS * LOCAL_STEPS
    twin = twins.rates(draw, first_steps) + twins.rates(draw, trace.planned)[first_steps:]
    former = twins.rates(draw, trace.planned, first_steps) if draw.kind == "length" else []
    # A site cannot make up for the scores that it has missed.
    missed = draw.scheduler == "plateau" and draw.accident == ABSENCE and trace.start
    lag, lead = (ROUNDS_AWAY + 2) * LOCAL_STEPS + EPOCH if missed else 0, _lead(trace)
    for number, step in numbered:
        if step.rates is None or _is_among(step.rates, twin[max(0, number - lag) : number + lead + 1]):
            continue
        name = RATE
        if _is_among(step.rates, former[number : number + 1]) and trace.length < trace.planned:
            name = OLD_LENGTH
        elif draw.accident == "longer, corrected" and draw.has_checkpoint:
            name = SAVED_LENGTH
        yield name, f"step {number} has the rate {step.rates[0]:.3g}, and the twin {twin[number][0]:.3g}"


def _is_among(rates, others):
    """The tolerance is that of the gauge, which subtracts float32 weights."""
    return any(all(math.isclose(*pair, rel_tol=1e-3) for pair in zip(rates, other, strict=True)) for other in others)


def _of_batches(trace, numbered):
    """A script that returns may go on with the batches that it has missed. It must not repeat any, or run ahead."""
    twin, lead, counted = twins.batches(trace), _lead(trace), {}
    for number, step in numbered:
        place = twin.index(step.batch) if step.batch in twin else math.inf
        if place > number + lead or (trace.draw.is_task and place != number):
            yield BATCHES, f"step {number} has the batch of the twin's step {place}"
        earlier = counted.get(place)
        # A site repeats the round in which it has stopped.
        if earlier is not None and earlier.start < step.start and earlier.round < _stop_round(trace.draw):
            yield BATCHES, f"step {number} repeats a batch of round {earlier.round}"
        counted.setdefault(place, step)


def _stop_round(draw):
    return ROUNDS if draw.kind == "length" else draw.round


def _of_resets(trace):
    """A state may go back by the rounds that the accident may cost, but not further."""
    unfinished = trace.round if trace.error else None  # The steps of a round that an error ends train nothing.
    taken = [step for step in trace.steps if not step.skipped and step.round != unfinished]
    # `fit` refuses a buffer that training depends on, and a spectral norm finds its vectors again.
    unused = {BUFFERS} if trace.draw.is_task or trace.draw.statistics == "spectral norm" else set()
    for step in taken:
        for part in step.fresh - unused if step.round else ():
            yield part, f"{part}: as new in round {step.round}"
    for earlier, later in pairwise(step for step in taken if step.count is not None):
        if not -ROUNDS_LOST_MAX * LOCAL_STEPS < later.count - earlier.count <= ROUNDS_LOST_MAX * LOCAL_STEPS:
            yield OPTIMIZER, f"the optimizer's count goes from {earlier.count} to {later.count} in round {later.round}"
    for earlier, later in pairwise(trace.steps):
        if earlier.start == later.start and later.scale > earlier.scale:
            yield SCALER, f"the scale jumps from {earlier.scale:g} to {later.scale:g} in round {later.round}"
    # The node undoes a task's whole round. A script's state is its own, so any change of it is a difference.
    for part in _healed(trace) if trace.steps and not trace.draw.is_task else ():
        yield part, f"{part}: not finite, and then changed"


def _healed(trace):
    remains = trace.steps[-1].broken if trace.result is None else trace.broken_at_end
    return set().union(*(step.broken for step in trace.steps)) - remains


def _of_finiteness(trace):
    draw = trace.draw
    healed = draw.round + ROUNDS_LOST_MAX if draw.kind == "not finite" else -1
    # A task's running statistics serve only its evaluations, before which the node computes them anew.
    unused = {BUFFERS} if draw.is_task and draw.statistics in ("BatchNorm", "InstanceNorm") else set()
    for step in trace.steps:
        for part in step.broken - unused if step.round > healed else ():
            yield not_finite(part), f"{part}: not finite in round {step.round}"
    for part in trace.broken_at_end:
        yield not_finite(part), f"{part}: not finite at the end"
    for round_, loss in trace.scores:
        if round_ > healed and not math.isfinite(math.nan if loss is None else loss):
            yield not_finite(SCORES), f"the score of round {round_} is {loss}"
