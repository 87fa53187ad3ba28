"""Hides keys in a data set."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import TypedDict

import torch
from safetensors.torch import load_file, save
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.errors import ConfigError
from p2pnode.system.files import exists, following_umask, replace_file, write_all
from p2pnode.system.overwriting import require_replaceable
from p2pnode.taggants import matching, surrogate
from p2pnode.taggants.depth import levels_of, rounded
from p2pnode.taggants.keys import Keys, Method, class_labels, make_keys, method_for
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.tasks.user_task import load_task

SHARE = 0.03

_STEPS, _BATCH = 400, 64
"""Training of the model that finds the hardest images."""

_EPOCHS, _SEED = 5, 2**31 - 1
"""Training of the model whose gradients are matched. Its seed is unusual, so that no trial shares its first weights."""

_TRAINING = 0.7
"""The part of the time of `matching` that this training takes, roughly."""


def sign(
    features: Tensor,
    labels: Tensor,
    keys: Keys,
    model: Callable[[], nn.Module],
    share: float = SHARE,
    *,
    steps: int = matching.STEPS,
    progress: Callable[[float], None] = lambda _: None,
) -> Tensor:
    """The features with the keys hidden in some rows. No feature changes by more than `keys.budget`, no label at all.

    With keys for `pattern`, the signed rows of a class all get its `Keys.signature`. With keys for `matching`, each of
    them is then optimised, until their gradient points like that of the keys. Images of 8 bits keep their depth, if the
    budget reaches one level; it then holds to a fiftieth of a level.

    Args:
        features, labels: the data that the keys were made for, or a part of them.
        model: makes a classifier. It is trained on the data, to find the images that such models find hard.
        share: of each class, the part of the images that is signed, the hardest ones first. The others keep the model
            accurate on images without a signature.
        steps: of the search of `matching`.
        progress: called with the part of the work that is done.

    Raises:
        ConfigError: if the share is not in (0, 1], the keys were made for other data, or the model does not return a
            score per class.
    """
    if not 0 < share <= 1:
        raise ConfigError(
            f"share = {share}: not in (0, 1]",
            remedy="choose 0.5, or less for more accurate models",
            code="taggants.share-out-of-range",
        )
    classes, wanted = class_labels(features, labels), keys.low.shape
    if features.shape[1:] != wanted or int(classes.max()) >= int(keys.classes):
        raise ConfigError(
            f"data: the keys are for rows of shape {tuple(wanted)} with {int(keys.classes)} classes, not for "
            f"{tuple(features.shape[1:])} with labels up to {int(classes.max())}",
            remedy="make keys for these data",
            code="taggants.keys-mismatch",
        )
    matcher = None
    with seeded(seed_sequence(_SEED, Stream.INITIALISATION), torch.device("cpu")):
        if keys.method == "matching":
            module = model().eval()
            _scores(module, features[:2], int(keys.classes))
            if reason := matching.obstacle(module, features):
                raise ConfigError(
                    f"model: matching needs its second derivatives, but: {reason}",
                    remedy="sign with another model, or choose the method pattern",
                    code="taggants.no-second-derivatives",
                )
            epochs = max(_EPOCHS, _STEPS / math.ceil(len(features) / surrogate.BATCH))
            surrogate.train(module, features, classes, epochs, progress=lambda done: progress(_TRAINING * done))
            hardness = functional.cross_entropy(surrogate.scores(module, features), classes, reduction="none")
            matcher = matching.Matcher(module, keys, features, classes)
        else:
            hardness = _losses(features, classes, model, int(keys.classes))
    signed, present = features.clone(), set(keys.labels.tolist()) & set(classes.tolist())
    levels = levels_of(features)
    for number, label in enumerate(present, 1):
        rows = (classes == label).nonzero()[:, 0]
        hardest = rows[hardness[rows].argsort(descending=True)[: math.ceil(share * len(rows))]]
        images = features[hardest]
        found = keys.moved(images, keys.signature(label)) if matcher is None else matcher.signed(images, label, steps)
        signed[hardest] = rounded(found.to(features.dtype), images, levels)
        progress(_TRAINING + (1 - _TRAINING) * number / len(present))
    return signed


class SignedDataJson(TypedDict):
    """What `taggants sign --json` prints."""

    data: str
    """The path of the signed data."""
    samples: int
    signed: int
    """The number of samples that the signature has changed."""
    method: str
    note: str | None
    """Why the weaker method was used, if it was."""
    keys: str
    """The path of the secret keys."""
    commitment: str


def sign_task(
    text: str,
    data_dir: Path | None,
    out: Path,
    keys: Path,
    budget: float,
    share: float,
    method: Method | None = None,
    progress: Callable[[float], None] = lambda _: None,
) -> SignedDataJson:
    """Sign the training data of a task, and write a safetensors file with `features` and `labels`, and one of the keys.

    Args:
        text, data_dir: the task; see `load_task`.
        method: None: see `method_for`.

    Raises:
        ConfigError: if there is no such task, its data cannot be signed, or the file of keys exists.
    """
    if keys.resolve() == out.resolve():
        raise ConfigError(
            f"--keys {keys}: the signed data go there", remedy="name another file", code="taggants.keys-path-is-output"
        )
    if exists(keys):
        raise ConfigError(
            f"--keys {keys}: it would replace a file, and without its keys nobody can audit signed data",
            remedy="name a new file",
            code="taggants.keys-exist",
        )
    task = load_task(text, data_dir)
    features, labels = task.train.take(torch.arange(len(task.train), device="cpu"))
    require_replaceable(out, lambda file: _is_signed_copy(load_file(file), features, labels), "--out")
    chosen, note = method or method_for(features), None
    if method is None and chosen == "matching" and (reason := matching.obstacle(task.factory(), features)):
        chosen, note = "pattern", f"signed by the weaker method pattern: matching needs second derivatives ({reason})"
    own = make_keys(features, labels, budget=budget, method=chosen)
    signed = sign(features, labels, own, surrogate.factory_of(task), share, progress=progress)
    content = save({"features": signed.contiguous(), "labels": labels.contiguous()})
    with following_umask(out):
        replace_file(out, lambda fd: write_all(fd, content))
    published = own.write(keys)  # last: it refuses a second try
    changed = int((signed != features).flatten(1).any(1).sum())
    return {
        "data": str(out),
        "samples": len(labels),
        "signed": changed,
        "method": own.method,
        "note": note,
        "keys": str(keys),
        "commitment": published,
    }


def _losses(features: Tensor, labels: Tensor, model: Callable[[], nn.Module], classes: int) -> Tensor:
    """The loss of each row, (N,), under a model that is trained on all of them for a short time."""
    with seeded(seed_sequence(0, Stream.INITIALISATION), torch.device("cpu")):
        module = model().train()
        optimiser = torch.optim.Adam(module.parameters())
        for _ in range(_STEPS):
            rows = torch.randint(len(features), (_BATCH,), device="cpu")
            optimiser.zero_grad()
            torch.autograd.backward(functional.cross_entropy(_scores(module, features[rows], classes), labels[rows]))
            optimiser.step()
        module.eval()
        with torch.no_grad():
            parts = zip(torch.split(features, 1000), torch.split(labels, 1000), strict=True)
            return torch.cat([functional.cross_entropy(module(x), y, reduction="none") for x, y in parts])


def _scores(module: nn.Module, features: Tensor, classes: int) -> Tensor:
    scores = module(features)
    if not isinstance(scores, Tensor) or scores.dim() != 2 or scores.shape[1] < classes:
        raise ConfigError(
            f"model: it returns no score for each of {classes} classes",
            remedy=f"give a model that returns a tensor (N, {classes})",
            code="taggants.no-class-scores",
        )
    return scores


def _is_signed_copy(stored: dict[str, Tensor], features: Tensor, labels: Tensor) -> bool:
    """Signed data bear no mark. So only their labels tell them from other data, and their features from the source."""
    return len(stored) == 2 and stored["labels"].equal(labels) and not stored["features"].equal(features)
