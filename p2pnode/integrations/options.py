"""Honours a trainer's options, or names them.

A callback reads the trainer's options, and asks a new network to follow them. After entering, it
compares them with what the network does. Each option that is not honoured is reported once, by its own name.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

import p2pnode
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.environment import OWN_MODEL, TENSORBOARD, is_alone
from p2pnode.loop.stopping_options import StoppingOptions

# `refuse` raises copies of these errors, and begins the text of each with the name of the option.
OWN_WEIGHTS = ConfigError(
    "it keeps weights of its own, which the node cannot set",
    remedy="train without it",
    code="trainer.keeps-own-weights",
)
PRUNES = ConfigError(
    "it changes the layers, which the genesis fixes", remedy="prune before or after the training", code="trainer.prunes"
)
TRIALS = ConfigError(
    "each trial would continue the same network",
    remedy="search without P2PNodeCallback, or start a network each",
    code="trainer.searches-hyperparameters",
)

# `Run.compare` gives these warnings, and begins the text of each with the name of the option.
RESUMES = Finding(
    "attach.checkpoint-weights-replaced",
    "note",
    "it restores optimizer and schedule, but the weights are the network's",
    remedy="none after a restart",
)
STEPS = Finding(
    "attach.steps-unforeseen",
    "note",
    "it changes the number of steps, but not the network's rounds",
    remedy="give P2PNodeCallback the true steps=",
)
SHRINKS = Finding(
    "attach.batch-size-reduced",
    "note",
    "smaller batches need more steps than the network may have",
    remedy="create it with a batch size that fits",
)
STOPS_ALONE = Finding(
    "attach.stops-alone",
    "note",
    "it stops only this site, which then waits for the others",
    remedy="limit the network by --steps",
)
PATIENCE = Finding(
    "attach.stopping-option-ignored",
    "note",
    "the network stops by its patience alone, and any gain counts",
    remedy="remove it, and adjust the patience",
)
PLATEAU = Finding(
    "attach.schedule-follows-common-model",
    "note",
    "it follows the last round's model, not this site's weights",
    remedy="give P2PNodeCallback show_common=False",
)
UNSAVED = Finding(
    "attach.best-not-saved",
    "note",
    "it has not saved the network's best model",
    remedy="use the module as fit leaves it, or p2pnode export",
)
_LAST = Finding(
    "attach.best-not-kept",
    "note",
    "the network certifies its last model, and each site chooses alone",
    remedy="create the network with --keep-best",
)
_ALL_ROUNDS = Finding(
    "attach.no-early-stopping",
    "note",
    "the network takes all its rounds, and this site stops alone",
    remedy="create it with --stop-after",
)
_UNSCORED = Finding(
    "attach.metric-not-scored",
    "note",
    "the network has no score for it",
    remedy="monitor a metric of the validation; in Lightning, name it val_…",
)
_BY_LOSS = Finding(
    "attach.judged-by-other-metric",
    "note",
    "the network judges by {}",
    remedy='monitor that, or give P2PNodeCallback evaluate= with yours as "loss"',
)


class BestModelOption(NamedTuple):
    """An option that keeps the best model by a metric of the validation (None: by another), or stops by it.

    It stops after `patience` optimizer steps; 0 if their number is unknown. A new network follows it if it `asks`.
    """

    option: str
    metric: str | None
    higher: bool
    patience: int | None = None
    asks: bool = True


def refuse(options: Mapping[str, ConfigError | bool | None]) -> None:
    """Raise `ConfigError` for the first option that has a reason."""
    for option, reason in options.items():
        if isinstance(reason, ConfigError):
            raise reason.reworded(f"{option}: {reason.text}")


class Run:
    """One training in a network. `measure` runs the script's validation, and the user has `given` options of `attach`.

    The trainer has `restored` optimizer steps from a checkpoint, and the callback plans only the remaining ones.
    A user's own `steps=` are those of the whole training, as for `attach`.

    Attributes:
        options: for `attach`.
        named: the options that were reported.
    """

    network: p2pnode.Network

    def __init__(
        self,
        criteria: Sequence[BestModelOption],
        measure: Callable[[], dict[str, Any]] | None,
        given: Mapping[str, Any],
        restored: int = 0,
    ) -> None:
        asking = [criterion for criterion in criteria if criterion.asks and criterion.metric]
        self.options: dict[str, Any] = {
            "evaluate": None if measure is None else partial(self._score, measure),
            "keep_best": any(criterion.patience is None for criterion in asking),
            "patience": min((criterion.patience for criterion in asking if criterion.patience), default=None),
            **given,
        }
        self.shows, self._scores = given.get("show_common", True), self.options["evaluate"] is not None
        self._criteria, self._given, self.named = criteria, given, set[str]()
        self._judge: BestModelOption | None = None  # before the first score, and with the user's own function
        self._showing = ExitStack()
        self._restored = 0 if "steps" in given else restored

    def attach(
        self, entry: EntryPoint, model: nn.Module, optimizers: Sequence[object], options: Mapping[str, Any]
    ) -> p2pnode.Network:
        """The network to enter. It reports only the options that the user has given it; `compare` names the others."""
        self.network = p2pnode.attach(model, None, **options)
        stopping = StoppingOptions(self._given.get("keep_best", False), self._given.get("patience"))
        self.network._serve_callback(entry, stopping, optimizers, self._restored)
        return self.network

    @property
    def stops_together(self) -> bool:
        """Whether the network's patience replaces the site's."""
        return self.network.stops_early and self._scores

    def splits_rounds(self, steps: int) -> bool:
        """Whether a validation after every so many steps gets other weights than those that the site has trained."""
        return self.shows and (not steps or steps % max(1, self.network.local_steps) > 0)

    def judges_by(self, criterion: BestModelOption) -> bool:
        """Whether this site's scores are the metric of this criterion, as far as known."""
        judge = self._judge or criterion
        return criterion.metric is not None and (criterion.metric, criterion.higher) == (judge.metric, judge.higher)

    def report_loss(self, loss: float | torch.Tensor, batches: int = 1) -> None:
        """Gives TensorBoard, if the run has it, a training loss that the trainer has divided by so many `batches`."""
        if os.environ.get(TENSORBOARD) and not self.network.finished:
            self.network.report(train_loss=batches * (loss.detach().mean() if isinstance(loss, torch.Tensor) else loss))

    def compare(self, options: Mapping[str, Finding | bool | None] | None = None) -> None:
        """Name the criteria that the network does not follow, and those of these options that have a reason."""
        if is_alone() or OWN_MODEL in os.environ:  # There is no network.
            return
        for option, reason in (
            {criterion.option: self._unmet(criterion) for criterion in self._criteria} | dict(options or {})
        ).items():
            if isinstance(reason, Finding) and option not in self.named:
                self.named.add(option)
                self.network.warn(replace(reason, text=f"{option}: {reason.text}"))

    def show_common(self) -> None:
        """The model is the common one until `show_own`."""
        if self.shows:
            self._showing.enter_context(self.network.common_model())

    def show_own(self) -> None:
        self._showing.close()

    def _unmet(self, criterion: BestModelOption) -> Finding | None:
        if criterion.metric is None or not self._scores:
            return _UNSCORED
        if not (self.network.keeps_best if criterion.patience is None else self.network.stops_early):
            return _LAST if criterion.patience is None else _ALL_ROUNDS
        if self._judge is None or self.judges_by(criterion):
            return None
        return replace(_BY_LOSS, text=_BY_LOSS.text.format(self._judge.metric))

    def _score(self, measure: Callable[[], dict[str, Any]], _: object) -> dict[str, Any] | None:
        """The validation's metrics. Without a loss, the first monitored one serves as that."""
        try:
            metrics = measure()
        except Exception as error:  # the script itself may never evaluate, or only a trained model
            text = f"the evaluation for a score of the network failed: {error!r}"
            self.network.warn(Finding("attach.evaluation-failed", "note", text, remedy="let it run at any time"))
            metrics = {}
        if metrics.get("samples") == 0:
            return metrics
        judges = (BestModelOption("", "loss", higher=False), *self._criteria)
        self._judge = judge = next((each for each in judges if each.metric in metrics), None)
        self._scores = judge is not None
        if judge is None or judge.metric is None:
            return None
        if judge.metric != "loss":
            shown = f"-{judge.metric}" if judge.higher else judge.metric
            text = f'the validation has no loss, so the network judges by {shown}, and calls that "loss"'
            self.network.warn(Finding("attach.validation-without-loss", "note", text))
        return {**metrics, "loss": float(metrics[judge.metric]) * (-1 if judge.higher else 1)}
