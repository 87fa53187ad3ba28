"""Lets a Lightning `Trainer` join a network: `Trainer(…, callbacks=[P2PNodeCallback()])`."""

import math
import re
import sys
from collections.abc import Sized
from pathlib import Path
from typing import TYPE_CHECKING, Any

import p2pnode
from p2pnode.errors import ConfigError

# Lightning has two names, and the trainer of each rejects the callbacks of the other.
if not TYPE_CHECKING and "pytorch_lightning" in sys.modules and "lightning" not in sys.modules:
    from pytorch_lightning import Callback, LightningModule, Trainer
else:
    from lightning.pytorch import Callback, LightningModule, Trainer


class P2PNodeCallback(Callback):
    """Attaches a node for the time of `Trainer.fit`, which returns with the network's final model.

    A batch in which any optimizer stepped is one local step. The trainer stops when the network finishes. Metrics named
    `val_…` or `test_…` appear in the node's status and result.

    Args:
        home, options: as in `p2pnode.attach`.

    Attributes:
        network: of the latest fit; None before the first.
    """

    def __init__(self, home: str | Path | None = None, **options: Any) -> None:
        self.network: p2pnode.Network | None = None
        self._options = {"home": home, **options}
        self._attached = False
        self._counted = self._steps_left = 0

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        for part in (trainer.strategy, *getattr(trainer, "callbacks", ())):
            if any(re.search("DeepSpeed|FSDP|WeightAveraging", kind.__name__) for kind in type(part).__mro__):
                name = type(part).__name__
                raise ConfigError(f"{name}: it keeps weights of its own, which the node cannot set. Remedy: remove it")
        data = getattr(trainer.train_dataloader, "dataset", None)
        steps, optimizers = trainer.estimated_stepping_batches, max(1, len(trainer.optimizers))
        if trainer.max_steps > 0:  # it counts the steps of all optimizers, as global_step does
            steps = min(steps, math.ceil(trainer.max_steps / optimizers))
        steps -= trainer.global_step // optimizers
        known = {
            "steps": steps if isinstance(steps, int) and steps > 0 else None,
            "samples": len(data) if isinstance(data, Sized) else None,
        }
        options = known | self._options
        self.network = p2pnode.attach(pl_module, None, **options).__enter__()
        self._attached, self._counted, self._steps_left = True, trainer.global_step, options["steps"] or 0

    def on_train_batch_end(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        assert self.network is not None
        if trainer.global_step == self._counted:  # gradients accumulate
            return
        self._counted, self._steps_left = trainer.global_step, self._steps_left - 1
        trainer.should_stop |= self.network.finished
        self.network.step(*trainer.optimizers)
        trainer.should_stop |= self.network.finished
        last_batch = trainer.is_last_batch or trainer.fit_loop.batch_idx + 1 == trainer.num_training_batches
        if 0 <= trainer.max_steps <= self._counted or (last_batch and trainer.current_epoch + 1 == trainer.max_epochs):
            self._leave(None)  # so the last validation and checkpoint have the final model
        elif self.network.finished and self._steps_left <= 0 and (trainer.max_steps, trainer.max_epochs) != (-1, -1):
            self.network.warn(  # attach could not foresee it
                f"the network has finished its {self.network.rounds} rounds, and asks the trainer to stop before its "
                "own end. Remedy: give the network more --steps"
            )

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._leave(None)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._leave(type(exception))

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.sanity_checking:
            self._report(trainer, "val")

    def on_test_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._report(trainer, "test")

    def _report(self, trainer: Trainer, stage: str) -> None:
        metrics = {
            "accuracy" if found[1] == "acc" else found[1]: value
            for name, value in trainer.callback_metrics.items()
            if (found := re.fullmatch(f"{stage}[_/](.+)", name))
        }
        if self.network is not None and metrics:
            self.network.report(**metrics)

    def _leave(self, error: type[BaseException] | None) -> None:
        if self._attached and self.network is not None:
            self._attached = False
            self.network.__exit__(error)
