"""Honours a trainer's options, or names them.

A callback reads the script's wishes from its options alone, and asks a new network for them. After entering, it
compares them with what the network does. Each option that is not honoured is reported once, by its own name.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

from torch import nn

import p2pnode
from p2pnode.errors import ConfigError
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.stopping_options import StoppingOptions

OWN_WEIGHTS = "it keeps weights of its own, which the node cannot set. Remedy: train without it"
PRUNES = "it changes the layers, which the genesis fixes. Remedy: prune before or after the training"
TRIALS = "each trial would continue the same network. Remedy: search without P2PNodeCallback, or start a network each"
RESUMES = "it restores optimizer and schedule, but the weights are the network's. Remedy: none after a restart"
STEPS = "it changes the number of steps, but not the network's rounds. Remedy: give P2PNodeCallback the true steps="
SHRINKS = "smaller batches need more steps than the network may have. Remedy: create it with a batch size that fits"
STOPS_ALONE = "it stops only this site, which then waits for the others. Remedy: limit the network by --steps"
PATIENCE = "the network stops by its patience alone, and any gain counts. Remedy: remove it, and adjust the patience"
PLATEAU = "it follows the last round's model, not this site's weights. Remedy: give P2PNodeCallback show_common=False"
UNSAVED = "it has not saved the network's best model. Remedy: use the module as fit leaves it, or p2pnode export"
_LAST = "the network certifies its last model, and each site chooses alone. Remedy: create the network with --keep-best"
_ALL_ROUNDS = "the network takes all its rounds, and this site stops alone. Remedy: create it with --stop-after"
_UNSCORED = "the network has no score for it. Remedy: monitor a metric of the validation; in Lightning, name it val_…"
_BY_LOSS = 'the network judges by {}. Remedy: monitor that, or give P2PNodeCallback evaluate= with yours as "loss"'


class BestModelOption(NamedTuple):
    """An option that keeps the best model by a metric of the validation (None: by another), or stops by it.

    It stops after `patience` optimizer steps; 0 if their number is unknown. A new network follows it if it `asks`.
    """

    option: str
    metric: str | None
    higher: bool
    patience: int | None = None
    asks: bool = True


def refuse(options: Mapping[str, str | bool | None]) -> None:
    """Raise `ConfigError` for the first option that has a reason."""
    for option, reason in options.items():
        if reason:
            raise ConfigError(f"{option}: {reason}")


class Run:
    """One training in a network. `measure` runs the script's validation, and the user has `given` options of `attach`.

    Attributes:
        options: for `attach`.
        named: the options that were reported.
    """

    network: p2pnode.Network

    def __init__(
        self, wishes: Sequence[BestModelOption], measure: Callable[[], dict[str, Any]] | None, given: Mapping[str, Any]
    ) -> None:
        asking = [wish for wish in wishes if wish.asks and wish.metric]
        self.options: dict[str, Any] = {
            "evaluate": None if measure is None else partial(self._score, measure),
            "keep_best": any(wish.patience is None for wish in asking),
            "patience": min((wish.patience for wish in asking if wish.patience), default=None),
            **given,
        }
        self.shows, self._scores = given.get("show_common", True), self.options["evaluate"] is not None
        self._wishes, self._given, self.named = wishes, given, set[str]()
        self._judge: BestModelOption | None = None  # before the first score, and with the user's own function
        self._showing = ExitStack()

    def attach(
        self, entry: EntryPoint, model: nn.Module, optimizers: Sequence[object], options: Mapping[str, Any]
    ) -> p2pnode.Network:
        """The network to enter. It reports only the wishes that the user has given it; `compare` names the others."""
        self.network = p2pnode.attach(model, None, **options)
        wishes = StoppingOptions(self._given.get("keep_best", False), self._given.get("patience"))
        self.network._serve_callback(entry, wishes, optimizers)
        return self.network

    @property
    def stops_together(self) -> bool:
        """Whether the network's patience replaces the site's."""
        return self.network.stops_early and self._scores

    def splits_rounds(self, steps: int) -> bool:
        """Whether a validation after every so many steps gets other weights than those that the site has trained."""
        return self.shows and (not steps or steps % max(1, self.network.local_steps) > 0)

    def judges_by(self, wish: BestModelOption) -> bool:
        """Whether this site's scores are the metric of this wish, as far as known."""
        judge = self._judge or wish
        return wish.metric is not None and (wish.metric, wish.higher) == (judge.metric, judge.higher)

    def compare(self, options: Mapping[str, str | bool | None] | None = None) -> None:
        """Name the wishes that the network does not follow, and those of these options that have a reason."""
        for option, reason in ({wish.option: self._unmet(wish) for wish in self._wishes} | dict(options or {})).items():
            if reason and option not in self.named:
                self.named.add(option)
                self.network.warn(f"{option}: {reason}")

    def show_common(self) -> None:
        """The model is the common one until `show_own`."""
        if self.shows:
            self._showing.enter_context(self.network.common_model())

    def show_own(self) -> None:
        self._showing.close()

    def _unmet(self, wish: BestModelOption) -> str | None:
        if wish.metric is None or not self._scores:
            return _UNSCORED
        if not (self.network.keeps_best if wish.patience is None else self.network.stops_early):
            return _LAST if wish.patience is None else _ALL_ROUNDS
        return None if self._judge is None or self.judges_by(wish) else _BY_LOSS.format(self._judge.metric)

    def _score(self, measure: Callable[[], dict[str, Any]], _: object) -> dict[str, Any] | None:
        """The validation's metrics. Without a loss, the first monitored one serves as that."""
        try:
            metrics = measure()
        except Exception as error:  # the script itself may never evaluate, or only a trained model
            text = f"the evaluation for a score of the network failed: {error!r}. Remedy: let it run at any time"
            self.network.warn(text)
            metrics = {}
        judges = (BestModelOption("", "loss", higher=False), *self._wishes)
        self._judge = judge = next((each for each in judges if each.metric in metrics), None)
        self._scores = judge is not None
        if judge is None or judge.metric is None:
            return None
        if judge.metric != "loss":
            shown = f"-{judge.metric}" if judge.higher else judge.metric
            self.network.warn(f'the validation has no loss, so the network judges by {shown}, and calls that "loss"')
        return {**metrics, "loss": float(metrics[judge.metric]) * (-1 if judge.higher else 1)}


Wish = BestModelOption  # its name in earlier releases
