"""Chooses among a site's three models by its own held-out data: alone, joint, and joint after a short training at home.

A site knows that it is honest, so this choice is also its last defence. No score of a peer enters it.

The advice needs less evidence than a verdict does. A wrong advice costs little where the scores are close, whereas a
site that waited for certainty would often keep a model that is several points worse.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.outputs.comparison import CandidateJson, ChoiceJson, ModelKind
from p2pnode.sitedata.evaluation.comparison import format_of
from p2pnode.sitedata.evaluation.preference import Tested, is_clearly_better, is_probably_better, size_of_gain
from p2pnode.sitedata.wording import counted
from p2pnode.system.json_text import finite

_FAR = 0.1
"""The least gain of the tuned model that gives a verdict. Less is usual at a site with its own shares of classes."""

_NAMES = {"alone": "the model that this site trained alone", "joint": "the joint model"}


@dataclass(frozen=True)
class Candidate:
    """Holds a model's score. The site's own models also have their steps at home, and the digest of their file."""

    tested: Tested
    steps: int | None = None
    digest: str | None = None


def choose(models: Mapping[ModelKind, Candidate]) -> ChoiceJson:
    """Returns the advice for these models, which include the joint one. All scores are of the same samples."""
    joint, take = models["joint"].tested, _best(models)
    figures = (
        f"{_shown(one.tested)} {kind}"
        for kind, one in sorted(models.items(), key=lambda pair: (pair[0] != take, pair[0]))
    )
    name = _NAMES.get(take) or f"the joint model after {counted(models[take].steps or 0, 'step')} at home"
    data = "held-out data" if joint.samples is None else counted(joint.samples, "held-out sample")
    return {
        "measure": joint.measure,
        "samples": joint.samples,
        "models": [_as_json(kind, one) for kind, one in sorted(models.items())],
        "take": take,
        "summary": f"Take {name}: {joint.measure} {', '.join(figures)}, on {data}. {_worth(models)}",
    }


def candidates_of(choice: ChoiceJson) -> dict[ModelKind, Candidate]:
    """Returns the models of an earlier choice, with their mean scores."""
    return {
        one["model"]: Candidate(
            Tested(choice["measure"], math.nan if one["score"] is None else one["score"], choice["samples"]),
            one["steps"],
            one["digest"],
        )
        for one in choice["models"]
    }


def lag(models: Mapping[ModelKind, Candidate]) -> ModelKind | None:
    """Returns the own model behind which the joint one lags so clearly that the site must be warned, if any."""
    joint, alone, tuned = (models[kind].tested if kind in models else None for kind in ("joint", "alone", "tuned"))
    if joint is None or not math.isfinite(joint.value):  # The run has failed, and says so.
        return None
    if alone is not None:
        return "alone" if is_clearly_better(joint, alone) else None
    is_far = tuned is not None and joint.measure == "accuracy" and size_of_gain(joint, tuned) >= _FAR
    return "tuned" if tuned is not None and is_far and is_clearly_better(joint, tuned) else None


def _best(models: Mapping[ModelKind, Candidate]) -> ModelKind:
    """The joint model wins a tie, since it is certified, and knows the other sites' data. The tuned one comes next."""
    best: ModelKind = "joint"
    for kind in ("tuned", "alone"):
        if kind in models and is_probably_better(models[best].tested, models[kind].tested):
            best = kind
    return best


def _worth(models: Mapping[ModelKind, Candidate]) -> str:
    if "alone" not in models:
        return "Whether joining paid is unknown, since this site has not trained alone."
    kind = _best({kind: one for kind, one in models.items() if kind != "alone"})
    alone, joined = models["alone"].tested, models[kind].tested
    joining = "Joining" if kind == "joint" else "With the training at home, joining"
    if is_clearly_better(alone, joined):
        return f"{joining} paid."
    return f"{joining} {'did not pay' if is_clearly_better(joined, alone) else 'made no measurable difference'}."


def _shown(tested: Tested) -> str:
    return format(tested.value, format_of(tested.measure)) if math.isfinite(tested.value) else "no finite value"


def _as_json(kind: ModelKind, one: Candidate) -> CandidateJson:
    interval = one.tested.interval()
    return {
        "model": kind,
        "steps": one.steps,
        "score": finite(one.tested.value),
        "interval": None if interval is None else list(interval),
        "digest": one.digest,
    }
