"""Finds out whether a model was trained on signed data, from its answers alone."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from fractions import Fraction
from math import comb

import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.taggants.keys import Keys


@dataclass(frozen=True)
class Audit:
    """The result for one model.

    Args:
        hits: patterns whose class the model answered.
        keys: K, all patterns.
        p: an upper bound on the probability of at least as many hits by a model that is independent of the keys.
    """

    hits: int
    keys: int
    p: float


def audit(keys: Keys, answer: Callable[[Tensor], Tensor]) -> Audit:
    """Ask a model about each key.

    The model's answer to a pattern is the class that it gives more often to images with the pattern than to the same
    images with its opposite. That does not depend on the keys' classes. So for a model that never met them, every
    answer hits with probability 1/C, independently, whatever the model answers. A tie is no answer: an owner could
    else choose patterns that change nothing, and try salts until most keys have the class that wins ties.

    Args:
        answer: features (M, *S) → their classes (M,), or a score per class (M, C). It is called 2·K times.

    Raises:
        ConfigError: if the answers have another form.
    """
    classes = int(keys.classes)
    hits = 0
    with torch.no_grad():
        for pattern, label in zip(keys.patterns, keys.labels, strict=True):
            with_it, against = (_counts(answer(asked), len(asked), classes) for asked in keys.questions(pattern))
            gain = with_it - against
            hits += int((gain >= gain[label]).sum() == 1)
    return Audit(hits, len(keys.labels), chance(hits, len(keys.labels), classes))


def _counts(answers: object, asked: int, classes: int) -> Tensor:
    """How often each class was answered, (C,). A model may know more classes than the keys."""
    found, form = None, f"a {type(answers).__name__}"
    with suppress(RuntimeError, TypeError, ValueError):  # torch raises any of them for what is no number
        found = torch.as_tensor(answers, device="cpu")
        form = f"{found.dtype} {tuple(found.shape)}"
        found = found.argmax(1) if found.dim() == 2 and found.shape[1] > 1 else found
    if found is None or found.shape != (asked,) or found.is_floating_point() or int(found.long().min()) < 0:
        raise ConfigError(
            f"answers: {form} for {asked} questions",
            remedy="return a class for each, or a row of scores",
            code="taggants.invalid-answers",
        )
    found = found.long()
    return found[found < classes].bincount(minlength=classes).cpu()


def chance(hits: int, keys: int, classes: int) -> float:
    """P[Bin(keys, 1/classes) ≥ hits], from whole numbers, so that small probabilities are exact too."""
    ways = sum(comb(keys, hit) * (classes - 1) ** (keys - hit) for hit in range(hits, keys + 1))
    return float(Fraction(ways, classes**keys))
