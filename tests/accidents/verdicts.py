"""Judges whether a site was told of each difference from its twin, and whether those notes are true."""

import math
import re
from dataclasses import dataclass

from p2pnode.monitoring.log import finding_of
from tests.accidents import twins
from tests.accidents.differences import (
    BATCHES,
    OLD_LENGTH,
    RATE,
    REFUSAL,
    ROUNDS_LOST_MAX,
    SAVED_LENGTH,
    differences,
    rounds_lost,
)
from tests.accidents.draws import ADDED_ROUNDS, LOCAL_STEPS, ROUNDS
from tests.accidents.networks import events_of
from tests.accidents.traces import BUFFERS, OPTIMIZER, PERSONAL, SCALER

RIGHT, TOLD, UNTRUE, SILENT, COSTLY = VERDICTS = "right", "told", "untrue note", "silently wrong", "costly"
"""A draw gets the last of these that one of its sites deserves."""
FAILURES = UNTRUE, SILENT, COSTLY

_RESETS = {
    OPTIMIZER: "optimizer",
    BUFFERS: r"\bmiddle\.\S+( and \d+ more)? had NaN|running statistics",
    PERSONAL: r"\bhead\.\w+( and \d+ more)? had NaN|personal layers",
    SCALER: "GradScaler",
}
_NOT_RESUMED = {OPTIMIZER: "optimizer", RATE: "schedule", BATCHES: "batches"}
_NUMBER = r"(\d+(?:\.\d+)?(?:e-\d+)?)"


@dataclass(frozen=True)
class Verdict:
    """Holds one of `VERDICTS`, and the reasons: all that failed, or else all that the sites were told."""

    name: str
    reasons: tuple[str, ...]


def judge(run):
    """Returns the verdict on a run. If a site has failed, the others were stopped, and so they are not judged."""
    failed = [trace for trace in run.traces if trace.error is not None]
    assert failed or not any(trace.was_spared for trace in run.traces), "the accident has not happened"
    found = [(name, f"site {one.site}: {why}") for one in failed or run.traces for name, why in _of_site(one, run)]
    worst = max((name for name, _ in found), key=VERDICTS.index, default=RIGHT)
    return Verdict(worst, tuple(f"{name}: {why}" for name, why in found if (name in FAILURES) == (worst in FAILURES)))


def _of_site(trace, run):
    found, told = differences(trace), set()
    if (lost := rounds_lost(trace)) > ROUNDS_LOST_MAX:
        yield COSTLY, f"it loses {lost} rounds"
    notes = dict.fromkeys(filter(None, map(finding_of, events_of(trace.home))))
    readings = [(note.text, *_read(note, trace, found, run)) for note in notes]
    for text, named, is_true in (*readings, (run.proposal, *_read_proposal(run.proposal, trace))):
        if is_true:
            told |= named
        else:
            yield UNTRUE, text
    if getattr(trace.error, "code", None) == "optimizer.trial-failed" and trace.length < trace.planned:
        told.add(REFUSAL)
    for name, description in found.items():
        yield (TOLD if name in told else SILENT), description


def _read(note, trace, found, run):
    """Returns the differences that a note names, and whether it is true."""
    if "has finished already" in note.text:  # Each start has rounds before it.
        return set(), False
    match note.code:
        case "run.state-reset":
            named = _named(_RESETS, note.text)
            # A task's buffer that is as new changes no training, and so is not among the differences.
            as_new = {part for step in trace.steps if step.round for part in step.fresh}
            if trace.draw.is_task and trace.draw.round == ROUNDS - 1:  # No later step shows that buffer.
                as_new.add(BUFFERS)
            return named, named <= found.keys() | as_new
        case "attach.optimizer-not-resumed":
            named = _named(_NOT_RESUMED, note.text)
            if trace.draw.resume is None:
                return named, named - {RATE} <= found.keys()  # Without a schedule, the rate is right all the same.
            # "Unless" makes no claim about a script that resumes, and so it names none of that script's differences.
            named -= {RATE, BATCHES} if "unless" in note.text else set()
            return named, named <= found.keys()
        case "attach.schedule-cut-short":  # A plateau's schedule lacks the scores that the site has missed.
            has_ended = trace.steps[-1].batch == twins.batches(trace)[trace.planned - 1]
            return set(), not has_ended or RATE in found or trace.draw.scheduler == "plateau"
        case "attach.rate-differs":
            return {RATE, SAVED_LENGTH}, _has_true_rates(note.text, trace, run)
    return set(), True


def _named(patterns, text):
    return {name for name, pattern in patterns.items() if re.search(pattern, text)}


def _has_true_rates(text, trace, run):
    """Returns whether the site and a peer had the note's two rates in its round, and differed at that round's end."""
    if not (figures := re.search(rf"round (\d+),.* rate of {_NUMBER}, and it has {_NUMBER}", text)):
        return False
    round_, usual, own = int(figures[1]) - 1, float(figures[2]), float(figures[3])

    def had(site, rate):  # A trainer may have advanced its schedule for the next round's first step.
        steps = [one for one in site.steps if one.round == round_ or (one.round, one.index) == (round_ + 1, 0)]
        return any(_is_printed_as(max(step.rates), rate) for step in steps if step.rates)

    def last_rates(site):
        return [step.rates for step in site.steps if step.round == round_ and step.rates][-1:]

    others = [peer for peer in run.traces if last_rates(peer) != last_rates(trace)]
    return had(trace, own) and any(had(peer, usual) for peer in others)


def _read_proposal(text, trace):
    """Returns the differences that `members propose` has foretold, and whether its figures are true."""
    length = re.search(r"fit \w+ schedule to the new length of (\d+) (?:steps|rounds)", text)
    is_true = not length or int(length[1]) == ROUNDS + ADDED_ROUNDS
    figures = re.search(rf"the learning rate (?:stays|\w+ from \S+ to) {_NUMBER}", text)
    if figures and trace.draw.optimizer is None:
        (rate,) = twins.rates(trace.draw, trace.planned)[ROUNDS * LOCAL_STEPS]
        is_true &= _is_printed_as(rate, float(figures[1]))
    named = {OLD_LENGTH} if length else set()
    return named | _named({SAVED_LENGTH: "(checkpoint|state_dict)[^.]* length"}, text), is_true


def _is_printed_as(number, printed):
    """The notes give three digits."""
    return math.isclose(number, printed, rel_tol=0.006)
