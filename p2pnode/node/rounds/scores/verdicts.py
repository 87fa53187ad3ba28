"""Says if the exported model is bad, by the figures that show it. Verdicts are warnings. Only `wants_back` decides.

A further metric never removes a protection: the loss alone gives a verdict or a vote, and an accuracy can only add one.
That of a rare outcome hardly falls when the model collapses, so it must excuse nothing.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from p2pnode.findings import Finding
from p2pnode.node.rounds.scores.claims import WORST, Score, change
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.training.learner import ScriptEntry

_FEW_SAMPLES = 50
"""On fewer test samples, a good model often has no lower loss than the initial one. Limits then grow by `_noise`."""

_MUCH = 0.15 * WORST
"""The `change` to a loss that is 35 % higher."""

_OF_THE_GAIN = 0.1
"""A much worse model has also lost this share of the gain since the start. Tiny losses double by chance."""

_STEADY_SCORES = 3
"""A loss is steady if so many scores lie near the lowest one. It then does not leap by chance, however tiny it is."""

_LEARNED, _KEPT = 0.05, 1 / 3
"""A classifier has collapsed if it once saved this share of a constant's loss, and keeps less than that of its gain."""

_OVERCONFIDENCE_MAX = 3
"""Overconfidence raises a loss at most by this factor, and about with the square root of the training's length."""

_SAME_ACCURACY, _OTHER_ACCURACY = 0.02, 0.1
"""Beyond the first difference, a much higher loss is no overconfidence. From the second on, any higher loss counts."""

_QUOTED_MAX = 8
"""Peers whose figures a verdict has."""

_PAST_ITS_BEST = "no better", "higher loss", "worse than earlier", "weights exploded"
"""After a verdict of these kinds, an earlier model may be the better one."""

_TRY_ALONE = "check that the model learns at this site alone. If it does, compare the sites' learning rates and data"

_COMPARE_DATA = (
    "check that this site records its data as the others do, and test the model on more of them before you use it here"
)


@dataclass(frozen=True)
class ModelVerdict:
    """What is wrong with the exported model; `text` has the figures and the remedy."""

    kind: Literal[
        "no better",
        "like a constant",
        "higher loss",
        "weights exploded",
        "worse than earlier",
        "worse than local",
        "worse than alone",
        "better at home",
        "better without a site",
        "not checked",
        "not chosen",
        "rolled back",
    ]
    text: str

    def after(self, first_remedy: str) -> ModelVerdict:
        """Returns a verdict on a bad model with these words before its remedy. Any other verdict stays as it is."""
        if self.kind in ("better without a site", "not checked", "not chosen"):
            return self
        found = Finding.of("verdict.no-better", "note", self.text)  # Only its split into text and remedy is used.
        return ModelVerdict(self.kind, replace(found, remedy=first_remedy + found.remedy).message)

    def with_way_back(self, words: str) -> ModelVerdict:
        """Returns a verdict on a model that was better earlier with these words after its remedy."""
        return ModelVerdict(self.kind, f"{self.text}. {words}") if self.kind in _PAST_ITS_BEST else self


INITIAL = ModelVerdict(
    "no better",
    "keep-best: no scored round beat the initial model, so that one is exported. Remedy: unless it was trained "
    "already, check the learning rate, and how often the sites score",
)

_NO_LOSS = ModelVerdict(
    "not chosen",
    "keep-best: it compares losses, and this site's is NaN, so the site could not tell which round was best. "
    "Remedy: give a loss for held-out data, or create the network without --keep-best",
)


def not_checked(entry: ScriptEntry | None) -> ModelVerdict:
    remedy = "give this site's task held-out data" if entry is None else entry.score
    found = "nobody checked the final model: this site has no score of it, and no peer shared one"
    return ModelVerdict("not checked", f"{found}. Remedy: {remedy}")


def other_data(entry: ScriptEntry) -> ModelVerdict:
    return ModelVerdict(
        "not chosen",
        "keep-best: this site's held-out data have changed, and its loop cannot score the best model again, so it "
        f"compared scores of different data. Remedy: give {entry.name}(…, evaluate=function)",
    )


def of_own_scores(
    record: Record,
    exported: Score,
    *,
    keep_best: bool,
    own_code: bool = True,
    private: bool = False,
    newton: bool = False,
    entry: ScriptEntry | None = None,
    has_rounds: bool = True,
) -> Iterator[ModelVerdict]:
    """Compare this site's score of the exported model with its earlier ones, on the same data.

    Args:
        own_code: whether the user can change the model. If not, no remedy names code.
        private: whether the updates have noise. No remedy then names what privacy refuses.
        newton: whether Newton's method fits the model. It has no learning rate, and keeps no best round.
        entry: of the user's script, if that trains the model.
        has_rounds: whether the recipe is consensus. The others count steps, and cannot keep the best model.
    """
    unit, shorter = ("round", "--keep-best") if has_rounds else ("step", "fewer --steps")
    scores, initial, local, unpooled = record.own, record.initial, record.local, record.unpooled
    if initial is not None and _have_no_loss(initial, exported):
        if keep_best:
            yield _NO_LOSS
        return
    step, latest = _lowest(scores), max(scores, default=0)
    ruined = step > 0 and has_suffered(exported, latest, scores, step)
    fell = ruined or (step > 0 and is_much_worse(exported, scores[step], initial))
    lags = local is not None and is_much_worse(exported, local, initial) and _lacks_most(exported, local, initial)
    collapsed = not (fell or lags) and step > 0 and _has_collapsed(exported, scores, step)
    if unpooled is not None and is_much_worse(exported, unpooled, initial):
        remedy = "name the BatchNorm layers in personal=, or use GroupNorm" if own_code else _COMPARE_DATA
        cause = (
            f"With this site's own BatchNorm statistics it has {figures_of(unpooled)}, so the pooled ones do not fit "
            f"these data. Remedy: {remedy}"
        )
        yield ModelVerdict("worse than local", f"the exported model has {figures_of(exported)} at this site. {cause}")
        return
    if (fell or collapsed) and keep_best:
        remedy = "if your data differ from theirs, use personal=" if own_code else _COMPARE_DATA
        cause = f"The other sites found another round better. Remedy: {remedy}"
    elif private:
        cause = (
            "The updates have the noise of --privacy. Remedy: choose a larger ε, a smaller model or more data. If you "
            "set steps, batch or rate, try their defaults, which follow ε"
        )
    elif newton:
        cause = "Remedy: compare the sites in the report's first table. If they have few rows, ignore some columns"
    elif ruined or collapsed:
        cause = f"Remedy: create the network with {shorter}, or let the learning rate fall towards the end"
    elif fell:
        remedy = f"create the network with {shorter}"
        if "accuracy" in exported.metrics:
            remedy += ". If only its accuracy matters, and beats the share of the commonest class, it may still serve"
        cause = f"The cause may be overfitting, or a change of the training data. Remedy: {remedy}"
    elif lags:
        in_script = "" if entry is None else f", with {entry.name}(…, data=features) and {entry.network}.scaler"
        cause = (
            "Remedy: if this site has other shares of the classes, keep a layer at the site by personal=. Otherwise "
            f"check that all sites use one scaler (--standardize{in_script}) and one vocabulary"
        )
    elif initial is not None and _may_be_chance(exported, initial):
        cause = (
            f"With only {exported.samples} test samples, that may be chance, or the model has too few rows for its "
            "inputs. Remedy: judge it on more data. If it is no better there, check the labels and the learning rate"
        )
    else:
        cause = f"Remedy: {_TRY_ALONE}"
    found = f"at this site the exported model has {figures_of(exported)}"
    if initial is not None and _is_no_better(exported, initial):
        yield ModelVerdict("no better", f"{found}, no better than the initial one with {figures_of(initial)}. {cause}")
    elif ruined or collapsed:
        if math.isfinite(exported.constant_loss):
            cause = f"The best constant answer has loss {exported.constant_loss:.4g}. {cause}"
        yield ModelVerdict(
            "worse than earlier", f"{found}, much worse than {unit} {step} with {figures_of(scores[step])}. {cause}"
        )
    elif lags and local is not None:
        yield ModelVerdict(
            "worse than local", f"{found}, much worse than its local model with {figures_of(local)}. {cause}"
        )
    elif fell:
        yield ModelVerdict(
            "higher loss", f"{found}, a much higher loss than {unit} {step} with {figures_of(scores[step])}. {cause}"
        )
    elif initial is not None and _has_no_lower_loss(exported, initial):
        yield ModelVerdict(
            "higher loss",
            f"{found}. It is right more often than the initial one with {figures_of(initial)}, but its loss is no "
            "lower. Remedy: do not rely on its probabilities, and compare its accuracy with the share of the "
            "commonest class",
        )


def of_answers(like_constant: str, others: Sequence[ModelVerdict]) -> list[ModelVerdict]:
    """Returns the verdict for this finding of an `AnswerWatch`, unless another says that the model has not learned."""
    if not like_constant or any(each.kind == "no better" for each in others):
        return []
    text = f"at this site the exported model is no better than a constant answer: {like_constant}. Remedy: {_TRY_ALONE}"
    return [ModelVerdict("like a constant", text)]


def of_claims(record: Record, exported: Mapping[str, Score], f: int) -> Iterator[ModelVerdict]:
    """The same by what these peers claim."""
    start = record.rounds[0].sites if 0 in record.rounds else {}
    both = [name for name in exported if name in start and not _have_no_loss(start[name], exported[name])]
    no_better = sum(_has_no_lower_loss(exported[name], start[name]) for name in both)
    if no_better >= one_honest_quorum(f) and no_better > len(both) // 2:
        yield ModelVerdict(
            "no better",
            "by its loss, most peers find the exported model no better than the initial one. Remedy: ask them for "
            "their verdicts",
        )
        return
    worse = []
    for name, score in exported.items():
        scores = {step: one.sites[name] for step, one in record.rounds.items() if name in one.sites}
        if (step := _lowest(scores)) and has_suffered(score, max(scores), scores, step):
            worse.append(f"{name!r} ({figures_of(score)}; in round {step} {figures_of(scores[step])})")
    if worse:
        more = f" and {len(worse) - _QUOTED_MAX} more" if worse[_QUOTED_MAX:] else ""
        sites = ", ".join(worse[:_QUOTED_MAX]) + more
        yield ModelVerdict(
            "worse than earlier",
            f"by their own claims, the exported model is much worse than an earlier one at {sites}. Remedy: "
            "ask each such site for its own verdict",
        )


def of_the_choice(
    record: Record, f: int, step: int | None, *, unopposed: bool, mixed: bool, entry: ScriptEntry | None = None
) -> Iterator[ModelVerdict]:
    """With `keep_best`: whether the choice of this round is all that it should be.

    Args:
        unopposed: too few sites scored the last model.
        mixed: this site lacks its personal layers of that round.
        entry: as in `of_own_scores`.
    """
    most = max((sum(score.is_valid for score in one.sites.values()) for one in record.rounds.values()), default=0)
    remedy = f"Remedy: let at least {honest_majority_quorum(f)} sites score the model, and share their scores"
    if step is None:
        yield ModelVerdict(
            "not chosen", f"keep-best: too few sites shared scores, so the model is the last one. {remedy}"
        )
    elif 0 < most < honest_majority_quorum(f):
        yield ModelVerdict("not chosen", f"keep-best: only {most} sites shared scores, so liars had a veto. {remedy}")
    elif unopposed:
        found = f"too few sites scored the last model, so that of round {step} won without meeting it"
        how = "" if entry is None else f"; in a script, by {entry.name}(…, evaluate=function)"
        yield ModelVerdict("not chosen", f"keep-best: {found}. {remedy}{how}")
    if mixed and step is not None:
        yield lacks_personal_layers(step, "keep-best")


def lacks_personal_layers(step: int, option: str = "rollback") -> ModelVerdict:
    found = f"this site missed round {step}, so its personal layers are from a later one"
    return ModelVerdict("not chosen", f"{option}: {found}. Remedy: train them again on the exported model")


def rolled_back(record: Record, step: int, steps: int) -> ModelVerdict:
    """Says that the network has certified the model of round `step`, and not that after all its `steps`."""
    last, earlier = (record.rounds.get(at, Entry()).own for at in (steps, step))
    here = (
        f" At this site the last has {figures_of(last)}, and that one {figures_of(earlier)}."
        if last and earlier
        else ""
    )
    return ModelVerdict(
        "rolled back",
        f"most sites found the last model much worse than that of round {step}, so the network has certified that one."
        f"{here} Remedy: look for a member that stands out, and check the learning rate. `p2pnode export --kept "
        f"{steps}` writes the last model",
    )


def went_back(last: Score, best: Score, step: int, steps: int) -> ModelVerdict:
    """Says that a site of an asynchronous recipe ends with its model of `step`, and not that after all its `steps`."""
    return ModelVerdict(
        "rolled back",
        f"at this site the last model has {figures_of(last)}, so the site ends with its model of step {step}, which "
        f"has {figures_of(best)}. Remedy: look for a member that stands out, and check the learning rate. "
        f"`p2pnode export --kept {steps}` writes the last model",
    )


def _lowest(scores: Mapping[int, Score]) -> int:
    """Returns the step of the trained model with the lowest loss, or 0 if none has a finite one."""
    return min((at for at, one in scores.items() if at and one.is_valid), key=lambda at: scores[at].loss, default=0)


def _have_no_loss(initial: Score, exported: Score) -> bool:
    """As with a task that has only a metric."""
    return math.isnan(initial.loss) and math.isnan(exported.loss)


def _accuracy_lost(score: Score, other: Score) -> float:
    """NaN if either has none. It may be stated in per cent."""
    one, two = (each.metrics.get("accuracy", math.nan) for each in (score, other))
    return (two - one) / (100 if max(one, two) > 1 else 1)


def _noise(score: Score) -> float:
    """Returns the factor by which a limit grows for a site with few test samples. It is 5 for two, and for one."""
    return math.sqrt(_FEW_SAMPLES / min(max(score.samples or _FEW_SAMPLES, 2), _FEW_SAMPLES))


def _is_much_higher(score: Score, loss: float) -> bool:
    return change(score.loss, loss) > _MUCH * _noise(score)


def _may_be_chance(score: Score, initial: Score) -> bool:
    """Whether the model has changed, but the site has too few samples to show a gain."""
    return _noise(score) > 1 and score.loss > initial.loss and not _is_much_higher(score, initial.loss)


def _has_no_lower_loss(score: Score, initial: Score) -> bool:
    """Two losses of 0 say nothing. Cox's loss has that value on rows without an event."""
    return change(score.loss, initial.loss) >= 0 and not score.loss == initial.loss == 0


def _is_no_better(score: Score, initial: Score) -> bool:
    return _has_no_lower_loss(score, initial) and not _accuracy_lost(score, initial) < -_OTHER_ACCURACY


def is_much_worse(score: Score, other: Score, initial: Score | None) -> bool:
    """Whether the difference is too large for chance, and matters beside the gain since the `initial` model."""
    gain = 0.0 if initial is None else initial.loss - other.loss
    if _accuracy_lost(score, other) > _OTHER_ACCURACY * _noise(score) and score.loss > other.loss:
        return True
    small = math.isfinite(gain) and score.loss - other.loss < _OF_THE_GAIN * gain
    return _is_much_higher(score, other.loss) and not small


def _has_leapt(score: Score, step: int, losses: Mapping[int, float]) -> bool:
    """Returns whether the loss has at some time risen faster than overconfidence explains, and has stayed that high."""
    lasting = score
    for then in sorted({step, *losses}, reverse=True):
        if then < step and not lasting.loss <= losses[then]:
            lasting = replace(score, loss=losses[then])
        factors = {at: min(math.sqrt(then / at), _OVERCONFIDENCE_MAX) for at in losses if at <= then}
        if factors and _is_much_higher(lasting, min(losses[at] * factor for at, factor in factors.items())):
            return True
    return False


def has_suffered(score: Score, step: int, scores: Mapping[int, Score], best: int) -> bool:
    """Returns whether the model after `step` steps is much worse than the `best` of `scores`, and not just overfitted.

    The loss of an overconfident model rises slowly. A collapse on a rare outcome may undo less than a tenth of the gain
    since the start, most of which came from learning that the outcome is rare. It shows as a leap of a steady loss.
    """
    trained, lowest = {at: one.loss for at, one in scores.items() if at and one.is_valid}, scores[best]
    leapt = _has_leapt(score, step, trained)
    if is_much_worse(score, lowest, scores.get(0)):
        return leapt or _accuracy_lost(score, lowest) > _SAME_ACCURACY * _noise(score)
    steady = sum(abs(change(loss, lowest.loss)) <= _MUCH / 2 for loss in trained.values()) >= _STEADY_SCORES
    return steady and leapt and _is_much_higher(score, lowest.loss)


def _has_collapsed(score: Score, scores: Mapping[int, Score], best: int) -> bool:
    """Returns whether a model has lost what it had learned from its inputs, however little that was of its gain.

    For a rare outcome, most of the gain since the start comes from learning that it is rare. So the gain counts from
    the best constant answer. A gain that was lost and came back before shows only that the site's scores are noisy.
    If the constant's loss is unknown, and the scores are too few to show a steady loss, a leap counts unless it may be
    chance. Chance falls with the square root of the number of samples.
    """
    trained, lowest = {at: one.loss for at, one in sorted(scores.items()) if at and one.is_valid}, scores[best].loss
    if math.isfinite(constant := score.constant_loss):
        since = [*(loss for at, loss in trained.items() if at >= best), score.loss]
        lost = [constant - loss < _KEPT * (constant - lowest) for loss in since]
        return lowest <= (1 - _LEARNED) * constant and lost[-1] and lost == sorted(lost)
    if 0 not in scores or sum(loss != score.loss for loss in trained.values()) >= _STEADY_SCORES:
        return False
    chance = _OF_THE_GAIN * (scores[0].loss - lowest) * math.sqrt(_FEW_SAMPLES / (score.samples or _FEW_SAMPLES))
    return score.loss - lowest > chance and _has_leapt(score, max(scores), trained)


def wants_back(scores: Mapping[int, Score], best: int) -> bool:
    """Returns whether a site with these scores by step votes for a rollback from the last model to that of `best`.

    The best model must have learned something. Otherwise a run that has failed would look as if it had succeeded.
    """
    last = max(scores)
    has_learned = 0 not in scores or not _is_no_better(scores[best], scores[0])
    return has_learned and has_suffered(scores[last], last, scores, best)


def _lacks_most(score: Score, local: Score, initial: Score | None) -> bool:
    """Returns whether a model has less than half of the local model's gain since the start.

    A smaller lag is as common in sound networks as in faulty ones, as a local model fits its own shares of classes.
    """
    return initial is None or not score.loss < (initial.loss + local.loss) / 2


def figures_of(score: Score) -> str:
    accuracy = score.metrics.get("accuracy")
    return f"loss {score.loss:.4g}" + ("" if accuracy is None else f" and accuracy {accuracy:.3f}")
