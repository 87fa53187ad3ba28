"""Lets a `transformers.Trainer` join a network: `Trainer(…, callbacks=[P2PNodeCallback()])`."""

from collections.abc import Sized
from pathlib import Path
from typing import Any

import torch
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

import p2pnode
from p2pnode.errors import ConfigError

_training: dict[Path | None, "P2PNodeCallback"] = {}
"""The attached callback of each home."""


class P2PNodeCallback(TrainerCallback):
    """Attaches a node for the time of `Trainer.train`, which returns with the network's final model.

    The trainer stops when the network finishes. Its evaluations appear in the node's status and result. For a
    model that generates text, they include the perplexity: e to the power of `eval_loss`.

    Args:
        home, options: as in `p2pnode.attach`.

    Attributes:
        network: of the latest training; None before the first.
    """

    def __init__(self, home: str | Path | None = None, **options: Any) -> None:
        self.network: p2pnode.Network | None = None
        self._options = options
        self._home = None if home is None else Path(home).absolute()

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any
    ) -> None:
        if args.load_best_model_at_end:
            raise ConfigError(
                "load_best_model_at_end: it would replace the network's final model by a checkpoint of this site. "
                "Remedy: turn it off; metric_for_best_model still finds the best checkpoint"
            )
        if args.deepspeed or args.fsdp:
            raise ConfigError("deepspeed, fsdp: they shard what the node needs whole. Remedy: use DDP within a site")
        if "schedule_free" in args.optim:
            raise ConfigError("optim: it keeps weights of its own, which the node cannot set. Remedy: choose another")
        _training.get(self._home, self).close()
        data = getattr(given["train_dataloader"], "dataset", None)
        known = {"steps": max(0, state.max_steps - state.global_step) or None, "samples": _length(data)}
        self.network = p2pnode.attach(given["model"], None, self._home, **(known | self._options)).__enter__()
        _training[self._home] = self

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any) -> None:
        assert self.network is not None
        self.network.step(given["optimizer"])
        if self.network.finished and not control.should_training_stop:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"  # as the trainer does at its own last step
            control.should_evaluate |= args.eval_strategy == "steps"
        if control.should_training_stop:
            self._leave(None)  # so the last evaluation and checkpoint have the final model

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._leave(None)

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **given: Any) -> None:
        metrics = {
            name.removeprefix("eval_"): value
            for name, value in given["metrics"].items()
            if isinstance(value, int | float) and not name.endswith(("epoch", "runtime", "_time", "per_second"))
        }
        if "loss" in metrics and _has_loss_of_tokens(given["model"], args):
            metrics.setdefault("perplexity", torch.tensor(metrics["loss"]).exp().item())
        if self.network is not None:
            self.network.report(**metrics)

    def close(self) -> None:
        """Stop the node of a training that raised an exception, of which `Trainer` tells no callback.

        The next training with this home does so too, as does the end of the process.
        """
        self._leave(InterruptedError)

    def _leave(self, error: type[BaseException] | None) -> None:
        if _training.get(self._home) is self and self.network is not None:
            del _training[self._home]
            self.network.__exit__(error)


def _has_loss_of_tokens(model: object, args: TrainingArguments) -> bool:
    """Trainers with other losses, such as DPO's, bring their own class of arguments."""
    plain = type(args).__module__.startswith("transformers.") and not args.label_smoothing_factor
    return plain and bool(getattr(model, "can_generate", bool)())


def _length(data: object) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) else None
    except TypeError:  # Accelerate's wrapper of a stream
        return None
