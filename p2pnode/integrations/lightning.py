"""Lets a Lightning `Trainer` join a network: `Trainer(…, callbacks=[P2PNodeCallback()])`."""

import copy
import math
import os
import re
from collections.abc import Mapping, Sized
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader

import p2pnode
from p2pnode.errors import with_remedy
from p2pnode.findings import Finding
from p2pnode.integrations import options as rules
from p2pnode.integrations.options import BestModelOption, Run
from p2pnode.loop.entry_points import LIGHTNING
from p2pnode.loop.environment import OWN_MODEL
from p2pnode.loop.weights.live_model import OTHER_SHARDS
from p2pnode.node.final_weights.own_runs import not_trained
from p2pnode.system.start_directory import located


def _packages() -> list[ModuleType]:
    """Lightning under each of its two names that can be imported. Raises `ModuleNotFoundError` if neither can."""
    found, failures = [], []
    for name in ("lightning.pytorch", "pytorch_lightning"):
        try:
            found.append(import_module(name))
        except Exception as error:  # a script that uses one name must run although the other is broken
            failures.append(f"{name}: {error}")
    if not found:
        raise ModuleNotFoundError(with_remedy("; ".join(failures), "install lightning or pytorch-lightning"))
    return list(dict.fromkeys(found))


if TYPE_CHECKING:
    from lightning.pytorch import Callback, LightningModule, Trainer
else:
    # Each name has classes of its own, and a script may import either one later. So the callback is one of both.
    _PACKAGES = _packages()
    Callback = type("Callback", tuple(package.Callback for package in _PACKAGES), {})
    LightningModule, Trainer = _PACKAGES[0].LightningModule, _PACKAGES[0].Trainer

_STAGES = {"val": "val(?:id|idation)?", "test": "test"}
"""How scripts name the metrics of a stage, before or after a separator."""

_REFUSED = {
    ".*(DeepSpeed|FSDP(?!2)).*": OTHER_SHARDS.reworded(
        OTHER_SHARDS.text, f"{OTHER_SHARDS.remedy}; Lightning has it in ModelParallelStrategy"
    ),
    ".*WeightAveraging": rules.OWN_WEIGHTS,
    "ModelPruning": rules.PRUNES,
}
"""Strategies and callbacks, by the name of their class or of one of its bases."""


class P2PNodeCallback(Callback):
    """Attaches a node for the time of `Trainer.fit`, which returns with the network's final model.

    A batch in which any optimizer stepped is one local step. The trainer stops when the network finishes. Validation
    and checkpoints have the network's common model. The validation also runs, unseen by callbacks and loggers, whenever
    the network wants a score; it must log `val_loss`, or a monitored metric. Metrics named `val_…` or `test_…` appear
    in the node's status and result. `EarlyStopping`, and a `ModelCheckpoint` that monitors that loss, become decisions
    of a new network. An option that the network cannot honour is refused or reported by its name.

    Args:
        home, options: as in `p2pnode.attach`.

    Attributes:
        network: of the latest fit; None before the first.
    """

    def __init__(self, home: str | Path | None = None, **options: Any) -> None:
        self.network: p2pnode.Network | None = None
        self._options = {"home": home and located(home), **options}
        self._attached = False
        self._counted = self._steps_left = 0
        self._run = Run([], None, options)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if os.environ.get(OWN_MODEL):  # Its checkpoints would replace those of the joint training.
            for each in _kinds(trainer, "ModelCheckpoint"):
                each.save_top_k, each.save_last, each.save_on_exception = 0, False, False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        rules.refuse({type(each).__name__: why for kind, why in _REFUSED.items() for each in _kinds(trainer, kind)})
        data = getattr(trainer.train_dataloader, "dataset", None)
        steps, optimizers = trainer.estimated_stepping_batches, max(1, len(trainer.optimizers))
        if trainer.max_steps > 0:  # it counts the steps of all optimizers, as global_step does
            steps = min(steps, math.ceil(trainer.max_steps / optimizers))
        restored = trainer.global_step // optimizers
        steps -= restored
        known: dict[str, Any] = {
            "steps": steps if isinstance(steps, int) and steps > 0 else None,
            "samples": len(data) if isinstance(data, Sized) else None,
        }
        if _kinds(trainer, "BaseFinetuning"):
            known["unfreeze"] = True
        judges = _kinds(trainer, "ModelCheckpoint|EarlyStopping")
        criteria = [_criterion(trainer, each) for each in judges if each.monitor not in (None, "step", "epoch")]
        self._run = run = Run(
            criteria, partial(_measured, trainer) if trainer.enable_validation else None, self._options, restored
        )
        options = known | run.options
        self.network = run.attach(LIGHTNING, pl_module, trainer.optimizers, options)
        self.network.__enter__()
        self._attached, self._counted, self._steps_left = True, trainer.global_step, options["steps"] or 0
        run.compare(_limits(trainer, run))

    def on_train_batch_start(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        self._run.show_own()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any, **__: Any
    ) -> None:
        assert self.network is not None
        if isinstance(outputs, Mapping) and isinstance(loss := outputs.get("loss"), torch.Tensor):
            self._run.report_loss(loss, trainer.accumulate_grad_batches)
        if trainer.global_step == self._counted:  # gradients accumulate
            return
        self._counted, self._steps_left = trainer.global_step, self._steps_left - 1
        trainer.should_stop |= self.network.finished
        self.network.step(*trainer.optimizers)
        self._run.compare()
        for each in _kinds(trainer, "EarlyStopping") if self._run.stops_together else ():
            if _name(each.monitor, "val"):
                each.wait_count = -2  # all sites stop together, or none, also with a patience of 0
        last_batch = trainer.is_last_batch or trainer.fit_loop.batch_idx + 1 == trainer.num_training_batches
        ends = 0 <= trainer.max_steps <= self._counted or (
            last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        )
        trainer.should_stop |= self.network.finished and (self._run.shows or not ends)  # which adds a validation
        if ends:
            self._leave(None)  # so the last validation and checkpoint have the final model
        elif self.network.finished and self._steps_left <= 0 and (trainer.max_steps, trainer.max_epochs) != (-1, -1):
            # At its start, `attach` could not foresee that the trainer would go on for longer than the network.
            rounds = self.network.rounds
            text = f"the network has finished its {rounds} rounds, and asks the trainer to stop before its own end"
            self.network.warn(Finding("attach.trainer-stopped", "note", text, remedy="give the network more --steps"))

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.on_train_epoch_end(trainer, pl_module)
        for each in self._keepers(trainer) if trainer.state.fn == "fit" and not trainer.sanity_checking else ():
            worst = torch.tensor(math.inf if each.mode == "min" else -math.inf, device="cpu")
            each.best_k_models = dict.fromkeys(each.best_k_models, worst)  # so the final model displaces all

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._attached:
            self._run.show_common()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._leave(None)
        late = [each for each in self._keepers(trainer) if each._last_global_step_saved < trainer.global_step]
        self._run.compare({_criterion(trainer, each).option: rules.UNSAVED for each in late})

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """An own model's training ends the script. A trainer that has resumed at its end would let the script go on."""
        if os.environ.get(OWN_MODEL):
            raise not_trained()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._leave(type(exception))

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.sanity_checking:
            self._report(trainer, "val")

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._report(trainer, "test")

    def _report(self, trainer: Trainer, stage: str) -> None:
        if self.network is not None and (metrics := _named(trainer.callback_metrics, stage)):
            self.network.report(**metrics)

    def _keepers(self, trainer: Trainer) -> list[Any]:
        """Once the network has ended with its best model: the checkpoints for which that is the best one."""
        if self.network is None or self.network.best_round is None or not self.network.finished:
            return []
        return [each for each in _kinds(trainer, "ModelCheckpoint") if self._run.judges_by(_criterion(trainer, each))]

    def _leave(self, error: type[BaseException] | None) -> None:
        if self._attached and self.network is not None:
            self._attached = False
            self._run.show_own()
            self.network.__exit__(error)


def _kinds(trainer: Trainer, kind: str) -> list[Any]:
    """The strategy and the callbacks whose class or one of its bases matches this pattern, from either package."""
    parts = (trainer.strategy, *getattr(trainer, "callbacks", ()))
    return [each for each in parts if any(re.fullmatch(kind, one.__name__) for one in type(each).__mro__)]


def _criterion(trainer: Trainer, judge: Any) -> BestModelOption:
    """That of an `EarlyStopping` or a `ModelCheckpoint`."""
    option, metric = f"{type(judge).__name__}(monitor={judge.monitor!r})", _name(judge.monitor, "val")
    if hasattr(judge, "patience"):
        return BestModelOption(option, metric, judge.mode == "max", max(1, judge.patience) * _interval(trainer))
    return BestModelOption(option, metric, judge.mode == "max", asks=metric == "loss")


def _limits(trainer: Trainer, run: Run) -> dict[str, Finding | bool | None]:
    """The other options that a network may not honour, with the reason if this one does not."""
    network, stoppers, patience = run.network, _kinds(trainer, "EarlyStopping"), run.stops_together and rules.PATIENCE
    plateau = any(config.reduce_on_plateau for config in trainer.lr_scheduler_configs)
    unforeseen = bool(_kinds(trainer, "GradientAccumulationScheduler")) and "steps" not in run.options
    return {
        "ckpt_path": bool(trainer.ckpt_path and network.round) and rules.RESUMES,
        "min_epochs, min_steps": bool(trainer.min_epochs or trainer.min_steps) and patience,
        "min_delta": any(each.min_delta for each in stoppers) and patience,
        "stopping_threshold": any(each.stopping_threshold is not None for each in stoppers) and rules.STOPS_ALONE,
        "divergence_threshold": any(each.divergence_threshold is not None for each in stoppers) and rules.STOPS_ALONE,
        "max_time": any(each.time_remaining() is not None for each in _kinds(trainer, "Timer")) and rules.STOPS_ALONE,
        "fast_dev_run": bool(getattr(trainer, "fast_dev_run", 0)) and network.rounds > 1 and rules.STOPS_ALONE,
        "GradientAccumulationScheduler": unforeseen and rules.STEPS,
        "ReduceLROnPlateau": plateau and run.splits_rounds(_interval(trainer)) and rules.PLATEAU,
    }


def _name(logged: str | None, stage: str) -> str | None:
    """The name of a metric without its stage; None if it is of another."""
    prefix = _STAGES[stage]
    found = re.fullmatch(f"{prefix}[_/](.+)|(.+)[_/]{prefix}", logged or "")
    name = found and (found[1] or found[2])
    return {"acc": "accuracy", "loss_epoch": "loss"}.get(name, name) if name else None


def _named(logged: Mapping[str, Any], stage: str) -> dict[str, Any]:
    return {name: value for key, value in logged.items() if (name := _name(key, stage))}


def _interval(trainer: Trainer) -> int:
    """The optimizer steps between two validations; 0 if unknown."""
    batches = (trainer.val_check_batch or math.inf) * (trainer.check_val_every_n_epoch or 1)
    return math.ceil(batches / trainer.accumulate_grad_batches) if math.isfinite(batches) else 0


def _measured(trainer: Trainer) -> dict[str, Any]:
    metrics, loader = _named(_validated(trainer), "val"), trainer.val_dataloaders
    if not isinstance(loader, DataLoader) or not isinstance(loader.dataset, Sized):
        return metrics
    # A sampler may draw a part of the data set, and `limit_val_batches` may end the validation early.
    indices = ([each] for each in loader.sampler) if loader.batch_sampler is None else loader.batch_sampler
    batches = islice(indices, int(trainer.num_val_batches[0]))
    drawn = sum(map(len, batches)) * getattr(loader.sampler, "num_replicas", 1)
    return {**metrics, "samples": min(drawn, len(loader.dataset))}


def _validated(trainer: Any) -> dict[str, Any]:
    """The metrics of a validation that leaves no trace in the trainer."""
    loop, module = trainer.fit_loop.epoch_loop.val_loop, trainer.lightning_module
    connector = type(trainer._logger_connector)(trainer)
    connector.log_metrics = lambda *_, **__: None
    unseen: list[tuple[object, str, object]] = [
        (trainer, "callbacks", []),
        (trainer, "_logger_connector", connector),
        (trainer, "_last_val_time", getattr(trainer, "_last_val_time", 0.0)),
        (trainer, "state", copy.copy(trainer.state)),
        (trainer, "should_stop", trainer.should_stop),
        (loop, "batch_progress", type(loop.batch_progress)()),
        (loop, "restarting", False),
        (module, "_current_fx_name", module._current_fx_name),
    ]
    with ExitStack() as afterwards:
        for owner, name, value in unseen:
            afterwards.callback(setattr, owner, name, getattr(owner, name, value))
            setattr(owner, name, value)
        schedules = [vars(config.scheduler) for config in trainer.lr_scheduler_configs]
        for values in (*schedules, *(group for each in trainer.optimizers for group in each.param_groups)):
            afterwards.callback(values.update, dict(values))  # a module may step its schedule after each validation
        trainer.validating = True
        loop.run()
        return dict(trainer.callback_metrics)
