"""Computes the answers of a torch module with their support, by loading the models of a set into it one by one.

The weights come from the files piece by piece, so the process holds one model. A module's outputs do not show whether
they are logits, probabilities or numbers. The caller states that, and this module refuses outputs that contradict it.
"""

import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.export import set_files
from p2pnode.export.support import SupportedClasses, SupportedNumbers, range_of, support_of
from p2pnode.node.final_weights import pretrained
from p2pnode.node.rounds.certified import folders
from p2pnode.node.rounds.certified.certificate import Certificate, beside
from p2pnode.sitedata.site import read_metadata
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.system.files import exists
from p2pnode.training.datasets.batches import Batch, call, map_tensors, tensors_in
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.methods import invoke, set_mode
from p2pnode.training.parameters.normalisation import kept_modes

Outputs = Literal["logits", "probabilities", "numbers"]
type Forward = Callable[[Any, Batch], Any]

_SUM_TOLERANCE = 0.02
"""Probabilities in bfloat16 may miss the sum 1 by almost this much."""

_FORWARD = "give forward=, a function of (module, batch) that returns one tensor with a row for each sample"


@dataclass(frozen=True)
class Question:
    """A Question holds the samples for which each model of a set answers, and says how to read the answers.

    Args:
        batches: the samples, which are the same for each model.
        outputs: what the module's outputs mean.
        forward: the function that applies the module to a batch, or None to call the module as training does.
        scale: whether each model first scales the batches by its own statistics.
    """

    batches: Sequence[Batch]
    outputs: Outputs
    forward: Forward | None
    scale: bool


def answers(
    module: nn.Module, files: set_files.ModelSet, question: Question, *, verified: bool = False
) -> SupportedClasses | SupportedNumbers:
    """Returns the main model's answers with their support or range. The set must be complete.

    The module keeps the mode of each layer, and ends with the main model's weights, also if a later step fails.

    Args:
        verified: whether the caller has verified the certificates. A weight that a folder leaves to the module must
            then be the signed one. Otherwise, another value gives only a warning.

    Raises:
        ConfigError: if the weights do not fit the module, or its outputs do not fit the question.
    """
    loader = _Loader(module, verified=verified)
    metadata = loader.load(files.main)
    try:
        with _evaluating(module):
            main = _outputs(module, files.main, metadata, question)
            others = ((name, _outputs(module, at, loader.load(at), question)) for name, at in files.without.items())
            if question.outputs == "numbers":
                return range_of(main, (one for _, one in others))
            classes = read_metadata(metadata, files.main)[0].classes
            return replace(support_of(main, others), classes=tuple(classes) if len(classes) == main.shape[1] else ())
    finally:
        loader.load(files.main)


class _Loader:
    """A loader copies exported weights into one module. It hashes a frozen base only once."""

    def __init__(self, module: nn.Module, *, verified: bool) -> None:
        if any(getattr(layer, "merged", False) is True for layer in nn.Module.modules(module)):
            raise ConfigError(
                "module: its adapter is merged into the base model, so another adapter would have no effect",
                remedy="call unmerge_adapter() first",
                code="predict.adapter-merged",
            )
        self._module, self._verified = module, verified
        self._base: str | None = None
        self._kept_digests: dict[str, str] = {}

    def load(self, model: Path) -> Mapping[str, str]:
        """Gives the module the weights of an exported file or folder, and returns their metadata."""
        stored = weights.Stored(set_files.weights_in(model))
        base = stored.metadata.get(weights.BASE)
        if model.is_dir():
            self._load_folder(model, stored)
        elif weights.lacks_running_statistics(self._module, stored):  # The module would keep another model's.
            raise _misfit(model, "it lacks running statistics of the module")
        else:
            weights.load_weights(self._module, stored, model, check_base=base != self._base)
        self._base = base
        torch.clear_autocast_cache()  # The caller's `autocast` would go on with its copies of the former weights.
        return stored.metadata

    def _load_folder(self, folder: Path, stored: weights.Stored) -> None:
        """A folder has the names that transformers or peft save. The module keeps all weights that it leaves out."""
        description = pretrained.describe(self._module, folder / "no initial weights")
        state = invoke(self._module, "state_dict", keep_vars=True)
        held = {weights.plain_name(name): each for name, each in state.items() if isinstance(each, Tensor)}
        if description is None or (own := _names_in_module(description, held, stored)) is None:
            raise _misfit(folder, "its weights have other names than transformers or peft would save for the module")
        loaded = {id(held[name]) for name in own.values()}
        kept = {name: tensor for name, tensor in held.items() if id(tensor) not in loaded}
        weights.load_weights(self._module, {own[name]: stored[name] for name in stored}, folder, brought=kept.keys())
        known = self._kept_digests
        self._kept_digests = {name: known.get(name) or weights.tensor_digest(kept[name]) for name in kept}
        if exists(beside(folder)):
            self._compare_kept(folder, description)

    def _compare_kept(self, folder: Path, description: pretrained.Description) -> None:
        """Compares the weights that a folder leaves to the module, such as an adapter's base, with the signed ones."""
        signed = Certificate.load(beside(folder)).manifest.weights
        for name, digest in self._kept_digests.items():
            digests = {signed[each] for each in folders.named_as(description.name_in_folder(name) or name, signed)}
            if digests and digests.isdisjoint({digest, None}) and folders.REPLACED not in name:
                error = ConfigError(
                    f"{folder}: it lacks {name}, and the module's has other values than the members signed",
                    remedy="load the same revision of the base model, in the same dtype. If training has changed this "
                    "tensor, as it does the statistics of BatchNorm, export the model again",
                    code="weights.other-frozen-base",
                )
                if self._verified:
                    raise error
                warnings.warn(str(error), stacklevel=1)
                return


def _names_in_module(
    description: pretrained.Description, held: Mapping[str, Tensor], stored: Collection[str]
) -> dict[str, str] | None:
    """Returns the module's name for each name in a folder, or None if the folder has unknown weights or too few.

    An adapter's folder may hold any weights of its base, and needs none of its buffers.
    """
    saved = {weights.plain_name(name): weights.plain_name(own) for name, own in description.names.items()}
    known = {description.name_in_folder(name): name for name in held} | saved
    if not all(name in known for name in stored):
        return None
    own = {name: known[name] for name in stored}
    needed = {name for name in saved.values() if not description.is_adapter or isinstance(held[name], nn.Parameter)}
    return own if needed <= set(own.values()) else None


def _misfit(model: Path, cause: str) -> ConfigError:
    return ConfigError(
        f"{model}: {cause}",
        remedy="give the module as your script builds it, and the file that `p2pnode export HOME FILE` writes",
        code="weights.do-not-fit",
    )


@contextmanager
def _evaluating(module: nn.Module) -> Iterator[None]:
    with kept_modes(module) as modes:
        try:
            set_mode(module, training=False)
            with torch.no_grad():
                yield
        finally:
            set_mode(module, training=modes[module])  # A layer may do more in `train` than to set its flag.


def _outputs(module: nn.Module, model: Path, metadata: Mapping[str, str], question: Question) -> Numbers:
    """Returns the loaded model's numbers, or its probabilities of shape (samples, classes)."""
    scaler = read_metadata(metadata, model)[1] if question.scale else None
    parts = [_of_batch(module, _prepared(batch, module, scaler), question.forward) for batch in question.batches]
    if len({part.shape[1:] for part in parts}) > 1:
        raise _unlike(f"their shape differs between the batches, such as {tuple(parts[0].shape)}", _FORWARD)
    outputs = torch.cat(parts)
    return (outputs if question.outputs == "numbers" else _probabilities(outputs, question.outputs)).numpy()


def _prepared(batch: Batch, module: nn.Module, scaler: Scaler | None) -> Batch:
    """Returns a copy of the batch on the module's device. A module that changes its inputs then spoils no others."""
    first = next(
        (one for one in chain(nn.Module.parameters(module), nn.Module.buffers(module)) if one.is_floating_point()), None
    )
    device = "cpu" if first is None else first.device
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf":
        batch = torch.tensor(batch if scaler is None else scaler(batch), device="cpu")
        batch = batch.to(first.dtype) if first is not None and batch.is_floating_point() else batch
    elif scaler is not None:
        if not isinstance(batch, Tensor):
            raise ConfigError(
                f"scale=True: the statistics apply to a tensor or an array, and a batch is a {type(batch).__name__}",
                remedy="give the raw features alone, with the columns last",
                code="predict.cannot-scale",
            )
        batch = scaler(batch)
    return map_tensors(lambda at: at[0].to(device, copy=True) if isinstance(at[0], Tensor) else at[0].to(device), batch)


def _of_batch(module: nn.Module, batch: Batch, forward: Forward | None) -> Tensor:
    result = (forward or call)(module, batch)
    if not isinstance(result, Tensor):
        kind = type(result).__name__
        result = result.get("logits") if isinstance(result, Mapping) else getattr(result, "logits", None)
        if not isinstance(result, Tensor):
            raise _unlike(f"they are a {kind} without `logits`", _FORWARD)
    sizes = {part.shape[:1] for part in tensors_in(batch)}
    if not result.dim() or (forward is None and sizes and result.shape[:1] not in sizes):
        raise _unlike(
            f"their shape {tuple(result.shape)} has no row for each sample of the batch",
            f"give batches whose first dimension counts the samples, or {_FORWARD}",
        )
    return result.detach().to("cpu", copy=True).double()


def _probabilities(outputs: Tensor, meaning: Outputs) -> Tensor:
    """Returns the probability of each class. A single output is that of the second of two classes."""
    if outputs.dim() > 2:
        raise _unlike(f"their shape is {tuple(outputs.shape)}, and classes need (samples, classes)", _FORWARD)
    outputs = outputs[:, None] if outputs.dim() == 1 else outputs
    is_single = outputs.shape[1] == 1
    if meaning == "probabilities":
        outputs = torch.cat([1 - outputs, outputs], dim=1) if is_single else outputs
        if not _are_probabilities(_known(outputs)):
            raise _unlike(
                "they are no probabilities of classes that exclude each other",
                'choose outputs="logits" for logits and log-probabilities, and "numbers" for anything else',
            )
        return outputs
    if is_single:
        return torch.cat([-outputs, outputs], dim=1).sigmoid()
    if cannot_be_logits(outputs):
        raise _unlike("each row lies in [0, 1] and sums to 1, unlike logits", 'choose outputs="probabilities"')
    return outputs.softmax(dim=1)


def cannot_be_logits(outputs: Tensor) -> bool:
    """Returns whether outputs of shape (samples, classes) are probabilities. A single row may look so by chance."""
    return len(known := _known(outputs)) > 1 and _are_probabilities(known)


def _known(outputs: Tensor) -> Tensor:
    return outputs[~outputs.isnan().any(dim=1)]


def _are_probabilities(rows: Tensor) -> bool:
    return bool(((rows >= 0) & (rows <= 1)).all() and ((rows.sum(dim=1) - 1).abs() <= _SUM_TOLERANCE).all())


def _unlike(cause: str, remedy: str) -> ConfigError:
    return ConfigError(f"the module's outputs: {cause}", remedy=remedy, code="predict.unexpected-outputs")
