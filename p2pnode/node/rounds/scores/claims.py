"""A site's score of the common model, the bytes in which it travels, and how several sites' scores combine."""

import math
import struct
import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from p2pnode.outputs.scores import ScoreJson, ValidationScoreJson
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.system.json_text import finite
from p2pnode.training.evaluation.scoring import Evaluation

METRICS_MAX, NAME_BYTES_MAX = 6, 31
"""Of the metrics that a site shares beside its loss."""

_HEAD, _METRIC = struct.Struct("<BBIid"), struct.Struct(f"<{NAME_BYTES_MAX}sd")
_SCORED, _HELD_OUT, _COMPARED, _MUCH_WORSE = 1, 2, 4, 8

TRAILER_BYTES = 256
"""They follow the body of every payload from the first training round on. Zeros claim nothing."""

WORST = 2**30
"""The `change` from any loss to one that is not finite."""

_FULL_SAMPLES = 100
"""A site with fewer test samples states only their share of its `change`."""

Data = Literal["all", "part", "test", "common", "personal", "script"]
"""The data on which a site scores the model that left it out; `docs/reference/sets.md` explains each name."""

_DATA: tuple[Data | None, ...] = (None, *get_args(Data))
"""A trailer has the position in this tuple."""


@dataclass(frozen=True)
class Score:
    """The quality of a model on one site's data, or on all.

    Args:
        samples: on which it was measured; None if the site does not state them.
        held_out: False if these are training data.
        like_constant, constant_loss: as in `Evaluation`. Only the final score has them, and neither is shared or saved.
    """

    loss: float
    samples: int | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    held_out: bool = True
    like_constant: str = field(default="", compare=False)
    constant_loss: float = field(default=math.nan, compare=False)

    @property
    def is_valid(self) -> bool:
        """Whether the loss is finite, so that it can be compared with another."""
        return math.isfinite(self.loss)

    def shown(self) -> ScoreJson:
        """As JSON."""
        metrics = {name: finite(value) for name, value in self.metrics.items()}
        return {"loss": finite(self.loss), "samples": self.samples, "metrics": metrics, "held_out": self.held_out}

    def as_evaluation(self) -> Evaluation:
        accuracy, samples = self.metrics.get("accuracy", math.nan), self.samples or 1
        return Evaluation(accuracy, self.loss, samples, metrics=self.metrics, like_constant=self.like_constant)


class Claim(NamedTuple):
    """What a site states about a model. `change` is its `weighted_change` since the best round, if it knows both.

    With an invalid score, a `change` of `WORST` states that the site has had valid scores of earlier models.

    Only the site that a run leaves out states its `data`, and only for the exported model. Only under `rollback`
    does a site state that a model is `much_worse` than the best round's, and only of the last model.
    """

    score: Score
    change: int | None = None
    data: Data | None = None
    much_worse: bool = False

    def shown(self) -> ValidationScoreJson:
        """Returns the score as JSON, with the name of its data."""
        return {**self.score.shown(), "data": self.data}


def error_name(measure: str) -> str:
    """Returns the name of the metric that holds the standard error of this measure."""
    return f"SE of {measure}"


def shared_names(metrics: Collection[str]) -> list[str]:
    """Returns the names of the metrics that fit into a trailer, in their order: the accuracy, and the first others."""
    others = [name for name in metrics if name != "accuracy"][: METRICS_MAX - ("accuracy" in metrics)]
    return [name for name in metrics if name == "accuracy" or name in others]


def _sent_name(name: str) -> str:
    """Returns the name itself if it fits into a trailer, and otherwise its end behind a checksum of the whole."""
    whole = name.encode(errors="replace")
    if name and name.isprintable() and len(whole) <= NAME_BYTES_MAX:
        return name
    mark = f"{zlib.crc32(whole):08x}~"
    return mark + _printable(whole[len(mark) - NAME_BYTES_MAX :])


def _printable(text: bytes) -> str:
    return "".join(filter(str.isprintable, text.decode(errors="ignore")))


def encode(claim: Claim | None) -> bytes:
    """Returns the trailer, which has the metrics of `shared_names`."""
    if claim is None:
        return bytes(TRAILER_BYTES)
    score = claim.score
    flags = _SCORED | _HELD_OUT * score.held_out | _COMPARED * (claim.change is not None)
    flags |= _MUCH_WORSE * claim.much_worse
    head = _HEAD.pack(flags, _DATA.index(claim.data), min(score.samples or 0, 2**32 - 1), claim.change or 0, score.loss)
    metrics = (_METRIC.pack(_sent_name(name).encode(), score.metrics[name]) for name in shared_names(score.metrics))
    return (head + b"".join(metrics)).ljust(TRAILER_BYTES, b"\0")


def decode(trailer: bytes, known: Iterable[str] = ()) -> Claim | None:
    """Any `TRAILER_BYTES` are a claim, or none. So false scores never make an update invalid.

    A metric gets its whole name back if that is among the `known` ones.
    """
    flags, data, samples, changed, loss = _HEAD.unpack_from(trailer)
    if not flags & _SCORED:
        return None
    metrics, whole = {}, {_sent_name(name): name for name in known}
    for raw, value in _METRIC.iter_unpack(trailer[_HEAD.size :][: METRICS_MAX * _METRIC.size]):
        if name := _printable(raw):
            metrics[whole.get(name, name)] = value
    score = Score(loss, samples or None, metrics, bool(flags & _HELD_OUT))
    compared = max(-WORST, min(changed, WORST)) if flags & _COMPARED else None
    return Claim(score, compared, _DATA[data] if data < len(_DATA) else None, bool(flags & _MUCH_WORSE))


def over_all(scores: Collection[Score]) -> Score | None:
    """The mean by samples, or the plain mean if a site states none; of each metric that most sites have.

    For a mean over samples, such as loss or accuracy, it is the score on all sites' data together. One false claim can
    move it anywhere, so nothing is decided by it. Losses and metrics that are not finite are left out, unless all are.
    """
    if not scores:
        return None
    scores = [score for score in scores if score.is_valid] or scores
    counted = all(score.samples for score in scores)

    def mean(values: list[tuple[float, Score]]) -> float:
        values = [pair for pair in values if math.isfinite(pair[0])] or values
        weights = [score.samples or 1 if counted else 1 for _, score in values]
        return sum(value * weight for (value, _), weight in zip(values, weights, strict=True)) / sum(weights)

    names = dict.fromkeys(name for score in scores for name in score.metrics)
    stated = {name: [(score.metrics[name], score) for score in scores if name in score.metrics] for name in names}
    return Score(
        mean([(score.loss, score) for score in scores]),
        sum(score.samples or 0 for score in scores) if counted else None,
        {name: mean(values) for name, values in stated.items() if 2 * len(values) > len(scores)},
        all(score.held_out for score in scores),
    )


def change(loss: float, earlier: float) -> int:
    """(loss − earlier) / (|loss| + |earlier|) in units of 1 / `WORST`. It does not depend on a site's level of loss."""
    if not (math.isfinite(loss) and math.isfinite(earlier)):
        return WORST * (math.isfinite(earlier) - math.isfinite(loss))
    size = abs(loss / 2) + abs(earlier / 2)
    return round(WORST * ((loss / 2 - earlier / 2) / size)) if size else 0


def weighted_change(score: Score, earlier: float) -> int:
    """Returns the `change` that a site states. Two test rows are mostly chance, and must not outweigh six hundred.

    The site weighs its own change, so a false number of samples gains a liar nothing. The sign stays.
    """
    whole = change(score.loss, earlier)
    size = math.ceil(abs(whole) * min(score.samples or _FULL_SAMPLES, _FULL_SAMPLES) / _FULL_SAMPLES)
    return size if whole > 0 else -size


def is_ruined(votes: int, members: int, f: int) -> bool:
    """Returns whether enough of these members find the last model much worse than the best, so that they roll back.

    They must be most members, and include two honest ones. So f liars and one site with unusual data are too few.
    """
    return 2 * votes > members and votes > one_honest_quorum(f)


def has_diverged(claims: Collection[Claim], members: int, f: int) -> bool:
    """Returns whether the invalid scores among these claims are the model's fault, and not a single site's.

    Sites that had valid scores must now have invalid ones. They must outnumber the sites with valid scores, and include
    two honest ones, unless they are all members. A site that never had a valid score says nothing about the model.
    """
    failures, valid = sum(map(_is_failure, claims)), sum(claim.score.is_valid for claim in claims)
    return failures == members or is_ruined(failures, failures + valid, f)


def compared_changes(claims: Collection[Claim], members: int, f: int) -> list[int | None]:
    """Returns the changes by which the members judge a model. An invalid score counts only if it `has_diverged`."""
    diverged = has_diverged(claims, members, f)
    return [claim.change for claim in claims if claim.score.is_valid or (diverged and _is_failure(claim))]


def votes_for_rollback(claims: Collection[Claim], members: int, f: int) -> int:
    """Returns how many of these claims find the last model much worse than the best one.

    A single invalid score is no vote, unless all but f members vote. These may be all the honest ones, whom the liars
    must not overrule.
    """
    votes = [claim for claim in claims if claim.much_worse]
    is_lone = sum(not claim.score.is_valid for claim in votes) == 1
    return len(votes) - (is_lone and members - len(votes) >= one_honest_quorum(f))


def _is_failure(claim: Claim) -> bool:
    return not claim.score.is_valid and claim.change == WORST


def is_better(changes: Collection[int], f: int) -> bool | None:
    """Whether the trimmed mean of the sites' changes is negative; None if all of them may be false.

    Among up to 2f changes, the (f+1)th lowest decides. So a model wins if all honest sites find it better and f+1 of
    them take part, and loses if none does. Integers give every machine the same answer.
    """
    if len(changes) < one_honest_quorum(f):
        return None
    ordered = sorted(changes)
    return sum(ordered[f : len(ordered) - f] or [ordered[f]]) < 0
