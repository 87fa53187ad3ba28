"""Loads, exports and evaluates a trained model, from a home or a file."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import nn

from p2pnode.config.data_schema import TABLE_TASK
from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.site.home import Home, RunHome, load_genesis, member_index
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError, disk_errors
from p2pnode.export.contributions import contributions_in, export_contributions
from p2pnode.export.set_files import remove_set
from p2pnode.extensions.user_code import is_code_reference, user_code_errors
from p2pnode.node.endings.record import read_record
from p2pnode.node.final_weights import base_files, pretrained
from p2pnode.node.final_weights.changed_weights import with_changed
from p2pnode.node.final_weights.own_runs import OWN
from p2pnode.node.final_weights.saving import (
    code_has_base,
    file_content,
    folder_description,
    is_compact,
    run_metadata,
)
from p2pnode.node.final_weights.set_labels import left_out_in, set_metadata
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside, verify_model
from p2pnode.node.rounds.certified.folder_metadata import for_folder
from p2pnode.node.runtime.task_setup import build_trainer, load_start
from p2pnode.outputs.export import ExportJson, MeasuredJson
from p2pnode.sitedata.own_data import as_exported
from p2pnode.sitedata.site import export_metadata
from p2pnode.storage.checkpoint import Checkpoint, load_checkpoint
from p2pnode.storage.homes.default_run import default_run
from p2pnode.storage.homes.kept_models import checked_run
from p2pnode.storage.homes.model_record import best_round
from p2pnode.storage.homes.run_files import network_of, step_of
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists, following_umask, is_file
from p2pnode.system.json_text import finite
from p2pnode.system.overwriting import is_export, require_replaceable
from p2pnode.system.user_text import quoted
from p2pnode.training.devices import resolve_devices
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.flat_model import trainable_parameters
from p2pnode.training.parameters.normalisation import norm_layers
from p2pnode.training.parameters.start_weights import Start
from p2pnode.training.parameters.tensors import assign
from p2pnode.training.rehearsal import tried_out
from p2pnode.training.tasks import registry
from p2pnode.training.tasks.task import Task, build, initial
from p2pnode.training.tasks.user_task import load_task, own
from p2pnode.training.trainer import Trainer

_CALIBRATION_BATCH = 64
"""Samples in a batch for running statistics that a file lacks."""


@dataclass(frozen=True)
class TrainedModel:
    """A trained model.

    Args:
        where: the home or the file.
        task: the task's name.
        step: completed steps; None if unknown.
        network: the network's id in hexadecimal; None if unknown.
        trainer: holds the model, with its running statistics if it has any.
        label: the metadata that say to which set the model belongs, and which member it leaves out.
        best_round: the round of the model, if the network has chosen one.
    """

    where: Path
    task: str
    step: int | None
    network: str | None
    trainer: Trainer
    label: Mapping[str, str] = field(default_factory=dict)
    best_round: int | None = None

    @user_code_errors()
    def measured(self) -> MeasuredJson:
        """Loss and accuracy on the whole test set.

        Raises:
            ConfigError: if the metric fails, or is missing.
        """
        evaluation: Evaluation = self.trainer.measure()
        if evaluation.error is not None:
            raise evaluation.error
        result: MeasuredJson = {
            "model": str(self.where),
            "task": self.task,
            "step": self.step,
            "parameters": len(self.trainer.state(copied=False)["model"]),
            "accuracy": finite(evaluation.accuracy),
            "loss": finite(evaluation.loss),
            "metrics": {name: finite(value) for name, value in evaluation.metrics.items()},
            "averaged": evaluation.averaged,
            "samples": evaluation.samples,
        }
        if self.best_round is not None:
            result["best_round"] = self.best_round
        if "left_out" in self.label:
            result["left_out"] = self.label["left_out"]
        return result


@user_code_errors()
def load_from_home(home: Home, source: str | None = None, device: str = "auto") -> TrainedModel:
    """Loads the model with which a run has ended, or else its checkpoint. The node may be running.

    Args:
        home: the node's files.
        source: the task's code; None uses the entry in `node.toml`.
        device: see `resolve_devices`; `auto` uses the entry in `node.toml`, if this machine has that device.

    Raises:
        ConfigError: if the home has an error, or the task's code is not configured.
        P2PNodeError: if there is no usable checkpoint.
    """
    home = checked_run(of_one_run(home))
    config = NodeConfig.load(home.config)
    genesis = _genesis(home, config)
    data_dir = Path(config.data_dir) if config.data_dir else None
    given = None if source is None else _task_with_data(source, data_dir)
    me = member_index(home, genesis, config.name)
    with suppress(ConfigError):  # The home may come from a machine with other GPUs.
        device = config.device if device == "auto" and resolve_devices(config.device) else device
    trainer = tried_out(
        device,
        lambda name: build_trainer(home, genesis, config.model_copy(update={"device": name}), me, given),
    )
    if only_model := _has_only_final_model(home, genesis):
        step = step_of(home.model)
    else:
        checkpoint = _checkpoint(home, genesis)
        step = checkpoint.step
        trainer.restore({name: torch.from_numpy(array) for name, array in checkpoint.tensors.items()})
    if only_model or (_certificate(home, genesis) is not None and exists(home.model)):
        weights.load_weights(trainer.module, weights.read(home.model)[0], home.model)  # with the common statistics
    else:
        trainer.calibrate()
    export_metadata(home, genesis)  # refuses a home that lacks the statistics by which the model's inputs are scaled
    task, network = genesis.training.task, genesis.network.hex()
    return TrainedModel(home.path, task, step, network, trainer, set_metadata(genesis), best_round(home))


def of_one_run(home: Home, step: int | None = None) -> Home:
    """Returns the files of the run whose model a home stands for. The files of a chosen run stay as they are.

    That is the run of the home's genesis, which the node may not have taken up yet. While the home runs without one
    site, it is the main run.

    Args:
        step: as in `Runs.home_of`.

    Raises:
        ConfigError: if the home does not have that run.
    """
    if isinstance(home, RunHome):
        return home
    return Runs(home).home_of(default_run(home), step)


def _genesis(home: Home, config: NodeConfig) -> Genesis:
    if isinstance(home, RunHome) and not exists(home.genesis):
        raise ConfigError(
            f"{home.checkpoint}: the genesis of this run was replaced before the home kept a copy",
            remedy=f"copy it from a backup or a peer to {home.genesis}",
            code="home.genesis-replaced",
        )
    return load_genesis(home, config)


def _has_only_final_model(home: Home, genesis: Genesis) -> bool:
    return not exists(home.checkpoint) and network_of(home.model) == genesis.network.hex()


def export_from_home(
    home: Home, out: Path, source: str | None = None, *, folder: bool = False, compact: bool = False
) -> ExportJson:
    """Write a home's model to a safetensors file, and return its metadata. Needs no code after `save_final`.

    The certificate of a final model is written beside the file, or into the folder, and so is the record of whose data
    the model has. A set beside the former file is deleted; `export_with_set` writes the new one. The umask
    decides who can read the files.

    Args:
        source: the code of the task, or of its model alone.
        folder: write a folder for `from_pretrained` instead.
        compact: leave out a frozen base and copies of tied weights, as the file of initial weights does. Without
            `source`, a final model that was saved compact stays so.

    Raises:
        ConfigError, P2PNodeError: as in `load_from_home`; or if no folder can hold the model.
    """
    require_replaceable(out, is_export)
    with following_umask(out, beside(out)):
        return _export_run(checked_run(of_one_run(home)), out, source, folder=folder, compact=compact)


def _export_run(home: Home, out: Path, source: str | None, *, folder: bool, compact: bool) -> ExportJson:
    if not exists(home.genesis) and isinstance(home, RunHome) and exists(home.model) and not (source or folder):
        result = _export_as_stored(home, out)
        _add_best_round(result, home)
        return {**result, **export_contributions(None, out)}
    genesis = _genesis(home, NodeConfig.load(home.config))
    result = _export_weights(home, genesis, out, source, folder=folder, compact=compact)
    if is_file(home.start) and (outside := weights.unsaved_names(weights.Stored(home.start))):
        result["outside_state"] = outside
    if genesis.ends_certified:
        _add_best_round(result, home)
        _add_certificate(result, home, genesis, out)
    if own_model := _own_label(home).get(OWN):
        result["own_model"], result["uncertified"] = own_model, "this site has trained it for itself"
    elif _certificate(home, genesis) is None and _has_trained_statistics(out, home.start):
        result["local_statistics"] = True
    if genesis.training.is_of_tables and not folder:
        from p2pnode.sitedata.tables import own_intercept  # It loads Arrow.

        if (intercept := own_intercept.copy(home.intercept, out)) is not None:
            result["intercept"] = str(intercept)
    record = None if result["step"] is None or own_model else contributions_in(home, genesis, result["step"])
    return {**result, **export_contributions(record, out)}


def _own_label(home: Home) -> dict[str, str]:
    """Returns the metadata that only the file of a site's own model has. It may scale its inputs in its own way."""
    metadata = weights.read_metadata(home.model) if is_file(home.model) else {}
    return {key: metadata[key] for key in (OWN, "data") if key in metadata} if OWN in metadata else {}


def _has_trained_statistics(out: Path, start: Path) -> bool:
    """Returns whether an export has running statistics that the initial weights lack, unlike those of a frozen layer.

    It needs no code of the model. It compares values, because a folder has other names than the initial weights.
    """

    def means(files: Iterable[Path]) -> set[str]:
        stored = [weights.Stored(file) for file in files if is_file(file)]
        return {weights.tensor_digest(one[name]) for one in stored for name in one if name.endswith("running_mean")}

    exported = means(out.glob("*model*.safetensors") if out.is_dir() else [out])
    return bool(exported and exported - means([start]))


def _add_best_round(result: ExportJson, home: Home) -> None:
    if (found := best_round(home)) is not None:
        result["best_round"] = found


def _export_as_stored(home: Home, out: Path) -> ExportJson:
    """The final model of a run whose genesis is lost. Nothing can check its certificate here."""
    tensors, metadata = weights.read(home.model)
    if weights.BASE in metadata and exists(home.base):
        tensors, metadata = base_files.BaseFiles.load(home.base).complete(tensors), weights.as_whole(metadata)
    tensors.pop(weights.BASE, None)
    weights.write_tensors(out, tensors, metadata)
    network = metadata.get("network")
    result = _exported(out, metadata.get("task"), step_of(home.model), network, metadata)
    if network is None or network_of(home.model_certificate) != network:
        with disk_errors(beside(out)):
            beside(out).unlink(missing_ok=True)
        return result
    Certificate.load(home.model_certificate).save(beside(out))
    return result | {"certificate": str(beside(out)), "uncovered": []}


def _certificate(home: Home, genesis: Genesis) -> Certificate | None:
    """Returns the certificate of the home's present network. After a change, the home may still have an earlier one."""
    found = Certificate.load(home.model_certificate) if exists(home.model_certificate) else None
    return found if found is not None and found.network == genesis.network.hex() else None


def _add_certificate(result: ExportJson, home: Home, genesis: Genesis, out: Path) -> None:
    """Writes the certificate beside the export, and adds its path to the result, or else the reason why not."""
    if (certificate := _certificate(home, genesis)) is None:
        with disk_errors(beside(out)):
            beside(out).unlink(missing_ok=True)  # of the model that the file held before
        result["uncertified"] = "members sign only the final model. Remedy: run the node until it has finished"
        return
    try:
        verified = verify_model(out, genesis, home.model_certificate)
    except (NotCertified, ConfigError) as error:  # a folder may hold other weights, too
        result["uncertified"] = str(error)
        return
    certificate.save(beside(out))
    result["certificate"], result["uncovered"] = str(beside(out)), verified.uncovered


def _export_weights(
    home: Home, genesis: Genesis, out: Path, source: str | None, *, folder: bool, compact: bool
) -> ExportJson:
    """Copies the home's final model if that has the wanted form, and else builds the model from its code."""
    label, start, plain = set_metadata(genesis), home.start, genesis.ends_certified
    if source is None and _copied_final_model(home, genesis, out, folder=folder, compact=compact):
        return _exported(out, genesis.training.task, step_of(home.model), genesis.network.hex(), label)
    if source is not None and _is_model_alone(source):
        module, step = _load_model_alone(home, genesis, source)
    else:
        loaded = load_from_home(home, source)
        module, step = loaded.trainer.module, loaded.step
    about = {**run_metadata(genesis, step), **label, **export_metadata(home, genesis), "seed": genesis.seed}
    about |= _own_label(home)
    content = file_content(module, about, start if compact and not folder else None, plain=plain)
    if folder:
        description = folder_description(module, start, file_content(module, about, start, plain=plain)[1])
        _write_folder(out, description, *content, start)
    else:
        weights.write_tensors(out, *content)
    return _exported(out, genesis.training.task, step, genesis.network.hex(), label)


def _copied_final_model(home: Home, genesis: Genesis, out: Path, *, folder: bool, compact: bool) -> bool:
    """Writes the final model that the home has saved. Returns False if there is none, or its code is needed."""
    if not _has_current_model(home, genesis):
        return False
    tensors, metadata = weights.read(home.model)
    if folder:
        description = pretrained.Description.load(home.description) if exists(home.description) else None
        _write_folder(out, description, tensors, metadata, home.start)
        return True
    if not compact and weights.BASE in metadata and exists(home.base):
        tensors, metadata = base_files.BaseFiles.load(home.base).complete(tensors), weights.as_whole(metadata)
    too_much = compact and weights.is_whole(metadata) and is_compact(home.start)
    if too_much and (proof := _certificate(home, genesis)) is not None:
        too_much = len(proof.manifest.outlines) > 1  # A model whose frozen base has changed has no compact form.
    if too_much or (not compact and code_has_base(home, metadata)):
        return False
    tensors.pop(weights.BASE, None)
    weights.write_tensors(out, tensors, metadata)
    return True


def _has_current_model(home: Home, genesis: Genesis) -> bool:
    """Returns whether the home has saved a final model in its present run, and has not trained on since."""
    if not exists(home.model):
        return False
    step = step_of(home.model) if _has_only_final_model(home, genesis) else _checkpoint(home, genesis).step
    label = set_metadata(genesis)
    now = run_metadata(genesis, step) | ({"left_out": label["left_out"]} if "left_out" in label else {})
    return {name: str(value) for name, value in now.items()}.items() <= weights.read_metadata(home.model).items()


@user_code_errors()
def _is_model_alone(source: str) -> bool:
    """Returns whether `source` names a model without data and loss, as it may for a network that `fit` trains."""
    return is_code_reference(source) and own(source).loss is None


def _task_with_data(source: str, data_dir: Path | None) -> Task:
    if _is_model_alone(source):
        raise _needs_task(source, "this command needs some")
    return load_task(source, data_dir)


def _needs_task(source: str, cause: str) -> ConfigError:
    return ConfigError(
        f"--task {source}: a model alone has no data, but {cause}",
        remedy="name a p2pnode.task(model, data, loss)",
        code="task.model-only",
    )


@user_code_errors()
def _load_model_alone(home: Home, genesis: Genesis, source: str) -> tuple[nn.Module, int | None]:
    """Returns the model that `source` names with the home's latest weights, and the steps that these have completed.

    Raises:
        ConfigError: The model is not the network's, or only a task can complete the checkpoint of an unfinished run.
        P2PNodeError: The home has neither a final model nor a usable checkpoint.
    """
    module = initial(own(source).factory, genesis.seed)
    if _has_current_model(home, genesis):
        Start(home).load(module, genesis.training.personal)
        return weights.load_weights(module, weights.read(home.model)[0], home.model), step_of(home.model)
    checkpoint = _checkpoint(home, genesis)
    if genesis.training.personal or checkpoint.tensors.keys() & {"personal", "loop"}:
        raise _needs_task(source, "the run is unfinished, and only a task knows the layers that stay at this site")
    if norm_layers(load_start(home, genesis, module, None)):
        raise _needs_task(source, "the run is unfinished, so the BatchNorm statistics must be computed from data")
    parameters = trainable_parameters(module).values()
    parts = torch.from_numpy(checkpoint.tensors["model"]).split_with_sizes([one.numel() for one in parameters])
    for parameter, values in zip(parameters, parts, strict=True):
        assign(parameter, values.view(parameter.shape))
    return module, checkpoint.step


def _exported(
    out: Path, task: str | None, step: int | None, network: str | None, label: Mapping[str, str]
) -> ExportJson:
    """Deletes the set of the model that `out` held before, and returns the result for the one that it holds now."""
    remove_set(out)
    metadata = {} if out.is_dir() else weights.read_metadata(out)
    result: ExportJson = {"weights": str(out), "task": task, "step": step, "network": network}
    if "left_out" in label:
        result["left_out"] = label["left_out"]
    if not weights.is_whole(metadata):
        result["without"] = "the frozen base" if weights.BASE in metadata else "copies of tied weights"
    return result


def _write_folder(
    out: Path,
    description: pretrained.Description | None,
    tensors: Mapping[str, torch.Tensor],
    metadata: Mapping[str, str],
    start: Path,
) -> None:
    """Writes the model whose file has these tensors and metadata as a folder."""
    if description is None:
        raise ConfigError(
            f"{out}: a folder needs one model of transformers, or one peft adapter, that holds all weights that "
            "training changed",
            remedy="name a file, such as model.safetensors",
            code="export.folder-unsupported",
        )
    # A configuration counts as this command's only beside the weights that it has written.
    file = out / ("adapter_model.safetensors" if description.is_adapter else "model.safetensors")
    for path in (file, *(out / f"{name}.json" for name in description.configs)):
        require_replaceable(path, lambda _: is_export(file))
    description = with_changed(description, tensors, start, metadata.get(weights.PERSONAL))
    pretrained.write_folder(out, description, tensors, for_folder(tensors, metadata))


def _checkpoint(home: Home, genesis: Genesis) -> Checkpoint:
    reasons: list[str] = []
    checkpoint = load_checkpoint(home.checkpoint, genesis.first_network, lambda path, why: reasons.append(why))
    if checkpoint is None:
        why = ", ".join(reasons) or "it is not there"
        others = "" if read_record(home).has_result else Runs(Home(home.path)).or_finished()
        raise P2PNodeError(
            f"{home.checkpoint}: {why}",
            remedy=f"run the node until it has saved one{others}",
            code="home.no-checkpoint",
        )
    return checkpoint


@user_code_errors()
def load_from_file(file: Path, text: str | None, data_dir: Path | None, device: str) -> TrainedModel:
    """Load a model from a safetensors file of named weights.

    Args:
        file: written by `export_from_home` or another program.
        text: the task; None uses the task named in the file.
        data_dir: the task's files, if it needs any.
        device: see `resolve_devices`.

    Raises:
        ConfigError: if the file, the task or the device is missing or wrong, or the weights do not fit the model.
    """
    tensors, metadata = weights.read(file)
    name = text or metadata.get("task")
    if name is None:
        raise ConfigError(f"{file}: does not say of what task it is", remedy="add --task", code="model.task-not-named")
    if name == TABLE_TASK:
        raise ConfigError(
            f"{file}: a model of tables has no test data of its own",
            remedy=f"p2pnode predict {quoted(file)} TABLE",
            code="model.no-test-data",
        )
    task = _task_of(file, name, data_dir) if text is None else _task_with_data(name, data_dir)
    task = as_exported(task, metadata, file)
    rows = torch.arange(len(task.train), device="cpu")
    schedule = Training(steps=1, local_batch=min(_CALIBRATION_BATCH, len(rows)), momentum=0.0, lr=1.0)
    seed = metadata.get("seed", "")  # draws the constants that the file lacks
    started, number = task.starting(tensors, file), int(seed) if seed.isdecimal() else 0
    trainer = tried_out(device, lambda name: Trainer(started, rows, number, 0, schedule, device=name))
    if weights.lacks_running_statistics(trainer.module, tensors):
        trainer.calibrate()
    step = metadata.get("step", "")
    steps, label = int(step) if step.isdecimal() else None, {}
    if left_out_in(metadata, file) is not None:
        label = {key: metadata[key] for key in ("leave_one_out", "left_out", "main_network")}
    return TrainedModel(file, task.name, steps, metadata.get("network"), trainer, label=label)


def _task_of(file: Path, name: str, data_dir: Path | None) -> Task:
    """Load the task that a file names. Files are not trusted, so this runs installed code only."""
    if name not in registry.known():
        raise ConfigError(
            f"{file}: no such task as {name!r} is installed: the model is of your own code",
            remedy="name its task by --task FILE.py:NAME, or load the file in your script with safetensors",
            code="model.task-not-installed",
        )
    try:
        return build(name, data_dir)
    except ConfigError as error:
        own_code = "or name your own code by --task FILE.py:NAME"
        if error.remedy:
            raise error.reworded(f"{file}: {error.text}", f"{error.remedy}; {own_code}") from error
        raise error.reworded(f"{file}: {error.text}; {own_code}") from error
