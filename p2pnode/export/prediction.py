"""Defines `p2pnode.predict`, which gives an exported model's answers with their support."""

import os
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import get_args

from torch import Tensor, nn
from torch.utils.data import DataLoader

from p2pnode.config.data_schema import TABLE_TASK
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.export import set_files, supported_modules
from p2pnode.export.checked_set import checked_set
from p2pnode.export.support import SupportedClasses, SupportedNumbers
from p2pnode.export.supported_modules import Forward, Outputs, Question
from p2pnode.node.rounds.certified.certificate import verify_model
from p2pnode.node.rounds.certified.unsigned_parts import remarks
from p2pnode.sitedata.site import read_metadata
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted
from p2pnode.training.datasets.batches import Batch
from p2pnode.training.parameters import weights
from p2pnode.training.tasks import task
from p2pnode.training.tasks.regression import linear

BUILT_IN: dict[str, tuple[Callable[[], nn.Module], Outputs]] = {
    "digits": (task.digits_network, "logits"),
    "mnist": (task.lenet, "logits"),
    "mnist-mlp": (task.perceptron, "logits"),
    "fashion-mnist": (task.lenet, "logits"),
    "cifar10": (task.colour_lenet, "logits"),
    "regression": (linear, "numbers"),
}
"""The model of each built-in task, and what its outputs mean. Building the whole task would load its data."""

_SAMPLES_AT_ONCE = 512


def predict(
    model: str | os.PathLike[str],
    inputs: Batch,
    module: nn.Module | None = None,
    *,
    outputs: Outputs | None = None,
    forward: Forward | None = None,
    scale: bool | None = None,
    genesis: str | os.PathLike[str] | None = None,
) -> SupportedClasses | SupportedNumbers:
    """Gives the answers of a network with `--leave-one-out`, and judges them by the models that each leave a site out.

    For classes it returns `SupportedClasses`, and for numbers `SupportedNumbers`. It raises `ConfigError` if the
    model's set is missing or incomplete, or has a model of another set or under another name. It checks signatures only
    if you give `genesis`. Otherwise it trusts the files, so run `p2pnode verify-model` once when you receive them.

    Args:
        model: This is the file or folder that `p2pnode export` wrote. Its folder `.leave-one-out` must lie beside it.
        inputs: For a table's model, give the path of a CSV, TSV, xlsx or Parquet file. Its blank rows get no answer,
            and doubtful cells give Python warnings. For any other model, give one batch, or a list or `DataLoader` of
            batches, which is read once and held in memory. The module gets a dict as keyword arguments, a tuple as
            positional ones, and a tensor or array as its only argument. A built-in task takes the features as its data
            set has them, that is, normalised.
        module: Give your own model, as your script or task builds it. A table or a built-in task needs none. The module
            takes the weights of each model in turn, so no other thread may use it meanwhile. It ends with the weights
            of the network's model, and keeps its mode.
        outputs: With `module`, say what it returns. "logits" and "probabilities" are of classes that exclude each
            other, with shape (samples, classes); log-probabilities count as logits. A single output for each sample is
            that of the second of two classes. "numbers" is anything else, such as a regression or several labels at
            once. If the module returns an object or a dict with `logits`, these are its outputs.
        forward: This function of (module, batch) returns the outputs, if calling the module does not. For a loader of
            features and labels, give `lambda module, batch: module(batch[0])`.
        scale: With `module`, you must state this if the network has common statistics, as with `--standardize`. If it
            is true, `inputs` are raw features, and each model scales them by its own statistics. Choose False only if
            your script never applied `Network.scaler` to the module's inputs.
        genesis: Give the path of the main run's genesis to verify all models first, as `verify-model` does. The call
            then raises `P2PNodeError` unless the certificates prove the whole set, and the module has the signed base
            of an adapter. A Python warning names each part that nobody signed, such as personal layers.
    """
    path = Path(model)
    if exists(Home(path).config):
        raise ConfigError(
            f"{path}: a node's home, and not an exported model",
            remedy=f"name the file that `p2pnode export {quoted(path)} FILE` writes",
            code="model.not-a-model-file",
        )
    if not isinstance(module, nn.Module | None):
        raise TypeError(f"module must be a torch.nn.Module, and not a {type(module).__name__}")
    if genesis is not None:
        _verify(path, Genesis.read(Path(genesis)))
    files = _complete_set(path)
    metadata = weights.read_metadata(set_files.weights_in(path))
    name, has_statistics = metadata.get("task"), bool(read_metadata(metadata, path)[1].centre)
    if name == TABLE_TASK:
        _refuse_given(path, "a table", module=module, outputs=outputs, forward=forward, scale=scale)
        return _of_table(files, inputs)
    if module is not None:
        question = Question(_batches(inputs), _meaning(outputs), forward, _scales(path, scale, has_statistics))
        return supported_modules.answers(module, files, question, verified=genesis is not None)
    if name not in BUILT_IN:
        raise ConfigError(
            f"{path}: the model is of your own code or of a plug-in, and a file holds no code",
            remedy="give module= and outputs=",
            code="predict.needs-module",
        )
    _refuse_given(path, "a built-in task", outputs=outputs, scale=scale)
    factory, meaning = BUILT_IN[name]
    parts = [part for batch in _batches(inputs) for part in _in_parts(batch)]
    question = Question(parts, meaning, forward or _call_built_in, has_statistics)
    return supported_modules.answers(task.initial(factory, 0), files, question)


def _verify(path: Path, genesis: Genesis) -> None:
    """Verifies a model and its set, and warns of the unsigned parts. The loader checks what a folder lacks."""
    main, others = verify_model(path, genesis), checked_set(path, genesis)
    others.require_complete()
    for remark in remarks([main, *others.valid.values()]):
        if remark.label == "unsigned":
            warnings.warn(f"{path}: these unsigned parts can change answers and alarms: {remark}", stacklevel=3)


def _call_built_in(module: nn.Module, batch: Batch) -> Tensor:
    """Returns the outputs of a built-in model. The user has not written it, so torch's own errors would not help."""
    cause = "a batch must be a tensor or an array of floats, whose first dimension counts the samples"
    if isinstance(batch, Tensor) and batch.is_floating_point() and batch.dim() > 1:
        try:
            outputs: Tensor = module(batch.float())
        except RuntimeError as error:
            cause = f"the task's model takes no batch of shape {tuple(batch.shape)} ({error})"
        else:
            return outputs
    raise ConfigError(
        f"inputs: {cause}",
        remedy="give the features as the task's data set has them, normalised and without their labels",
        code="predict.needs-batches",
    )


def _complete_set(path: Path) -> set_files.ModelSet:
    if (files := set_files.find_set(path)) is not None:
        if (gap := files.gap) is not None:
            raise gap
        return files
    if (label := set_files.label_of(path)) is not None:
        raise ConfigError(
            f"{path}: this is the model without {label.left_out}, and not the network's",
            remedy="name the model that `p2pnode export HOME FILE` writes without --run",
            code="set.not-the-main-model",
        )
    raise ConfigError(
        f"{path}: the model has no set in {set_files.set_beside(path)}, so nothing can check its answers",
        remedy="copy that folder with the model. A finished run gets a set by `p2pnode next propose HOME "
        "--leave-one-out`",
        code="set.missing",
    )


def _refuse_given(path: Path, kind: str, **arguments: object) -> None:
    if given := [name for name, value in arguments.items() if value is not None]:
        raise ConfigError(
            f"{given[0]}: {path} is the model of {kind}, which needs none",
            remedy="leave it out",
            code="predict.needless-argument",
        )


def _of_table(files: set_files.ModelSet, table: object) -> SupportedClasses | SupportedNumbers:
    from p2pnode.export.supported_tables import TableSet  # Only tables need pyarrow.
    from p2pnode.sitedata.tables.model import TableModel
    from p2pnode.sitedata.tables.predictions import read_rows

    if not isinstance(table, str | os.PathLike):
        raise ConfigError(
            f"inputs: {files.main} is the model of a table, and takes no {type(table).__name__}",
            remedy="give the path of a file with the model's columns, such as one that a data frame's to_parquet wrote",
            code="predict.needs-table",
        )
    models = TableSet.load(TableModel.load(files.main), files)
    rows, notes = read_rows(models.main, Path(table))
    for note in notes:
        warnings.warn(note, stacklevel=3)
    return models.answers(rows, models.main.predict(rows))


def _meaning(outputs: Outputs | None) -> Outputs:
    if outputs is None or outputs not in get_args(Outputs):
        raise ConfigError(
            f"outputs={outputs!r}: only you know what the module returns",
            remedy='choose "logits" or "probabilities" for classes that exclude each other, and else "numbers"',
            code="predict.outputs-not-stated",
        )
    return outputs


def _scales(path: Path, scale: bool | None, has_statistics: bool) -> bool:
    if scale is None and has_statistics:
        raise ConfigError(
            f"{path}: the network has common statistics, and each model of the set has its own",
            remedy="give raw features and scale=True, or scale=False if your script never used network.scaler",
            code="predict.scale-not-stated",
        )
    if scale and not has_statistics:
        raise ConfigError(
            f"scale=True: {path} has no common statistics",
            remedy="leave it out, and prepare the inputs as your script does",
            code="predict.cannot-scale",
        )
    return bool(scale)


def _batches(inputs: Batch) -> list[Batch]:
    """Returns the batches in a list, so that each model gets the same ones, also from a loader that shuffles."""
    if isinstance(inputs, str | os.PathLike):
        raise ConfigError(
            f"inputs: {inputs} is a text or a path, but the model is not one of a table",
            remedy="give a batch as the model takes it, or a list of batches",
            code="predict.needs-batches",
        )
    several = isinstance(inputs, list | DataLoader) or (hasattr(inputs, "__next__") and not isinstance(inputs, Mapping))
    if not (batches := list(inputs) if several else [inputs]):
        raise ConfigError("inputs: there is no batch", remedy="give at least one", code="predict.needs-batches")
    return batches


def _in_parts(batch: Batch) -> list[Batch]:
    """Splits a large tensor or array of samples, to bound the memory of a built-in model's activations."""
    if not (isinstance(batch, Tensor) or hasattr(batch, "__array_interface__")) or batch.ndim < 2 or not len(batch):
        return [batch]
    return [batch[at : at + _SAMPLES_AT_ONCE] for at in range(0, len(batch), _SAMPLES_AT_ONCE)]
