"""Lets a `transformers.Trainer` join a network: `Trainer(…, callbacks=[P2PNodeCallback()])`."""

import copy
import inspect
import os
import statistics
from collections.abc import Mapping, Sized
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import (
    EarlyStoppingCallback,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)

import p2pnode
from p2pnode.errors import ConfigError
from p2pnode.integrations import options as rules
from p2pnode.integrations.options import BestModelOption, Run
from p2pnode.loop.entry_points import TRANSFORMERS
from p2pnode.loop.environment import OWN_MODEL
from p2pnode.loop.weights.live_model import OTHER_SHARDS
from p2pnode.system.start_directory import located
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.parameters.sharded import is_gathering

_NO_FSDP2 = ConfigError(
    "Trainer uses FSDP 1 here, which the node cannot gather, or has found no GPU to shard on",
    remedy="on GPUs, choose version 2 in fsdp_config or in `accelerate config`. On the CPU, leave out fsdp",
    code="trainer.no-fsdp2",
)


_training: dict[Path | None, P2PNodeCallback] = {}
"""The attached callback of each home."""


class P2PNodeCallback(TrainerCallback):
    """Attaches a node for the time of `Trainer.train`, which returns with the network's final model.

    The trainer stops when the network finishes. It evaluates and saves the network's common model, and its
    evaluation gives the network's scores. For a model that generates text, they include the perplexity: e to the
    power of `eval_loss`. `load_best_model_at_end` and `EarlyStoppingCallback` become decisions of a new network.
    An option that the network cannot honour is refused or reported by its name.

    Args:
        home, options: as in `p2pnode.attach`.

    Attributes:
        network: of the latest training; None before the first.
    """

    def __init__(self, home: str | Path | None = None, **options: Any) -> None:
        self.network: p2pnode.Network | None = None
        self._options = options
        self._home = None if home is None else located(home)
        self._run = Run([], None, options)
        self._stoppers: list[EarlyStoppingCallback] = []

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any
    ) -> None:
        rules.refuse(
            {
                "deepspeed": bool(args.deepspeed or args.deepspeed_plugin) and OTHER_SHARDS,
                "fsdp": bool(args.fsdp)
                and not any(map(is_gathering, torch.nn.Module.modules(given["model"])))
                and _NO_FSDP2,
                "optim": "schedule_free" in args.optim and rules.OWN_WEIGHTS,
                "hyperparameter_search": state.is_hyper_param_search and rules.TRIALS,
            }
        )
        _training.get(self._home, self).close()
        if os.environ.get(OWN_MODEL):  # Under the strategy "best", the trainer saves without asking its callbacks.
            args.save_strategy = "no"
        data, trainer = getattr(given["train_dataloader"], "dataset", None), _running_trainer()
        known: dict[str, Any] = {"steps": max(0, state.max_steps - state.global_step) or None, "samples": _length(data)}
        others = trainer.callback_handler.callbacks if trainer else []
        self._stoppers = [each for each in others if isinstance(each, EarlyStoppingCallback)]
        evaluates = trainer is not None and (trainer.eval_dataset is not None or args.eval_strategy != "no")
        measure = partial(_evaluated, trainer) if trainer and evaluates else None
        run = Run(_criteria(args, state, self._stoppers), measure, self._options, state.global_step)
        shrunk = args.auto_find_batch_size and (state.train_batch_size or 0) < args.train_batch_size
        run.named, self._run = self._run.named if shrunk else set(), run  # the trainer begins again after each try
        network = self._enter(given["model"], given.get("optimizer"), known | run.options)
        _training[self._home] = self
        threshold = any(each.early_stopping_threshold for each in self._stoppers)
        plateau = args.lr_scheduler_type in ("reduce_lr_on_plateau", "greedy")
        run.compare(
            {
                "resume_from_checkpoint": bool(state.global_step and network.round) and rules.RESUMES,
                "auto_find_batch_size": shrunk and rules.SHRINKS,
                "early_stopping_threshold": threshold and run.stops_together and rules.PATIENCE,
                "lr_scheduler_type": plateau and run.splits_rounds(_interval(args, state)) and rules.PLATEAU,
            }
        )

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._run.show_own()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any) -> None:
        assert self.network is not None
        self.network.step(given["optimizer"])
        self._run.compare()
        for stopper in self._stoppers if self._run.stops_together else ():
            stopper.early_stopping_patience_counter = -1  # all sites stop together, or none
        if self.network.finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"  # as the trainer does at its own last step
            control.should_evaluate |= args.eval_strategy == "steps"
        self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        if _training.get(self._home) is not self or self.network is None:
            return
        if os.environ.get(OWN_MODEL):  # Its checkpoints would replace those of the joint training.
            control.should_save = False
        if control.should_training_stop:
            self._leave(None)  # so the last evaluation and checkpoint have the final model
            if self.network.best_round is not None and args.metric_for_best_model and args.eval_strategy != "no":
                state.best_metric = state.best_global_step = state.best_model_checkpoint = None  # none may displace it
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
        elif control.should_evaluate or control.should_save:
            self._run.show_common()

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Each rank looks for the best folder while others may still make it. Unless all load it, they would hang."""
        replaced = self.network is not None and self.network.best_round is not None and control.should_training_stop
        if replaced and state.best_global_step == state.global_step and state.best_model_checkpoint is None:
            state.best_model_checkpoint = str(Path(args.output_dir or "", f"checkpoint-{state.global_step}"))

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._leave(None)

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any) -> None:
        if self.network is not None and "loss" in (logs := given.get("logs") or {}):
            self._run.report_loss(logs["loss"])

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any) -> None:
        if self.network is not None:
            self.network.report(**_named(given["metrics"], given["model"], args))

    def close(self) -> None:
        """Stop the node of a training that raised an exception, of which `Trainer` tells no callback.

        The next training with this home does so too, as does the end of the process.
        """
        self._leave(InterruptedError)

    def _enter(self, model: torch.nn.Module, optimizer: object, options: Mapping[str, Any]) -> p2pnode.Network:
        """The trainer calls `train()` before each step, so all BatchNorm layers train and the members pool them."""
        set_mode(model, training=True)
        optimizers = [] if optimizer is None else [optimizer]
        self.network = self._run.attach(TRANSFORMERS, model, optimizers, {"home": self._home, **options})
        return self.network.__enter__()

    def _leave(self, error: type[BaseException] | None) -> None:
        if _training.get(self._home) is self and self.network is not None:
            del _training[self._home]
            self._run.show_own()
            self.network.__exit__(error)


def _running_trainer() -> Trainer | None:
    """The trainer that calls the callback. It passes only its parts."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return None if frame is None else frame.f_locals["self"]


def _criteria(
    args: TrainingArguments, state: TrainerState, stoppers: list[EarlyStoppingCallback]
) -> list[BestModelOption]:
    metric, higher = (args.metric_for_best_model or "loss").removeprefix("eval_"), bool(args.greater_is_better)
    by = "" if metric == "loss" else f" with metric_for_best_model={args.metric_for_best_model!r}"
    option = "load_best_model_at_end" if args.load_best_model_at_end else "save_strategy='best'"
    best = [BestModelOption(option + by, metric, higher, asks=args.load_best_model_at_end)]
    waits = [each.early_stopping_patience * _interval(args, state) for each in stoppers]
    stops = [BestModelOption(f"EarlyStoppingCallback{by}", metric, higher, steps) for steps in waits]
    return best + stops if args.load_best_model_at_end or args.save_strategy == "best" else stops


def _interval(args: TrainingArguments, state: TrainerState) -> int:
    """The optimizer steps between two evaluations."""
    by_steps = args.eval_strategy == "steps"
    return int(state.eval_steps) if by_steps else state.max_steps // max(1, int(state.num_train_epochs))


def _evaluated(trainer: Trainer) -> dict[str, float]:
    """An evaluation of which the trainer's callbacks and history learn nothing."""
    handler, state = trainer.callback_handler, trainer.state
    before = handler.callbacks, trainer.control, state.log_history
    handler.callbacks, trainer.control, state.log_history = [], copy.copy(trainer.control), []
    try:
        metrics = _named(trainer.evaluate(), trainer.model, trainer.args)
    finally:
        handler.callbacks, trainer.control, state.log_history = before
    data = trainer.eval_dataset
    if isinstance(data, dict) and (losses := [metrics[key] for name in data if (key := f"{name}_loss") in metrics]):
        return {"loss": statistics.fmean(losses), **metrics}
    samples = _length(data)
    return {**metrics, "samples": samples} if samples == 0 or (samples and "loss" in metrics) else metrics


def _named(given: Mapping[str, object], model: object, args: TrainingArguments) -> dict[str, float]:
    metrics = {
        name.removeprefix("eval_"): float(value)
        for name, value in given.items()
        if isinstance(value, int | float) and not name.endswith(("epoch", "runtime", "_time", "per_second"))
    }
    if "loss" in metrics and _has_loss_of_tokens(model, args):
        metrics.setdefault("perplexity", torch.tensor(metrics["loss"], device="cpu").exp().item())
    return metrics


def _has_loss_of_tokens(model: object, args: TrainingArguments) -> bool:
    """Trainers with other losses, such as DPO's, bring their own class of arguments."""
    plain = type(args).__module__.startswith("transformers.") and not args.label_smoothing_factor
    return plain and bool(getattr(model, "can_generate", bool)())


def _length(data: object) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) else None
    except TypeError:  # Accelerate's wrapper of a stream
        return None
