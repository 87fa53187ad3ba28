"""`p2pnode.attach`: lets a training loop take part in a network."""

import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Self, SupportsFloat

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.config.home import Home
from p2pnode.errors import EXIT_GOOD, ConfigError, P2PNodeError
from p2pnode.loop import balancing, environment, repeats
from p2pnode.loop.entry import entering
from p2pnode.loop.evaluation import Evaluate, Evaluator, score_of
from p2pnode.loop.live_model import LiveModel
from p2pnode.loop.node_thread import NodeThread
from p2pnode.loop.probe import Probe
from p2pnode.loop.ranks import Ranks
from p2pnode.loop.signals import Termination
from p2pnode.loop.site import Position, Site, State
from p2pnode.loop.steps import NOT_ENTERED, Steps, allow_steps, checked, refuse_next_step
from p2pnode.loop.unfreezing import Unfreeze
from p2pnode.loop.view import View
from p2pnode.loop.watch import COUNT_STEPS, Watch, checksum
from p2pnode.loop.wishes import Wishes
from p2pnode.monitoring.levels import Console
from p2pnode.node.runtime.status import Result
from p2pnode.sitedata.loop_data import LoopData
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.custom import notices
from p2pnode.training.personal import Personal

UNDONE_S = 10.0
"""Time in which a loop may complete its epoch after the last round without a warning. A stream never ends."""


def attach(
    model: nn.Module,
    optimizer: Optimizer | None,
    home: str | Path | None = None,
    *,
    steps: int | None = None,
    samples: int | None = None,
    data: object = None,
    personal: Personal = None,
    evaluate: Evaluate | None = None,
    keep_best: bool = False,
    patience: int | None = None,
    unfreeze: Unfreeze = None,
    show_common: bool = True,
    console: Console | None = None,
) -> "Network":
    """Run a node beside your own training loop: `with p2pnode.attach(model, optimizer) as network:`.

    On entering the block, the model takes the network's current weights. After every `local_steps` optimizer steps,
    `optimizer.step()` waits for the peers, and the model takes the round's outcome in place. Leaving the block waits
    for the last round, and the model is then the final one. An exception or Ctrl-C stops the node at once instead.

    In a network with `--overlap`, the loop trains on meanwhile, and a later step returns with the outcome. The step
    after that adds what the site has learned in between. Only the last round always makes the loop wait.

    Under `torchrun`, all ranks must attach and take equally many steps. They are one member.

    Args:
        model: any module, also inside DDP or torch.compile. The members exchange its trainable parameters.
        optimizer: its steps are counted. Of several, give the one that steps last. None: call `Network.step` yourself.
        home: the node's folder, from `p2pnode init` or `keygen`. None: the variable P2PNODE_HOME.
        steps: the optimizer steps of your whole loop, if known. A new network then gets as many rounds as these need.
        samples: the number of this site's training samples, for a network with `--average-samples`.
        data: this site's training data: its raw features, a data set or a loader. The node checks them against the
            genesis and the peers. A network with `--standardize` computes `Network.scaler` from them.
        personal: the name of a layer, such as "head", or a list of names. Each site trains these for itself.
        evaluate: scores the network's model on this site's held-out data: model → numbers by name, with "loss" among
            them, and perhaps their number as "samples". All ranks call it, in evaluation mode and without gradients:
            at the start, every `Network.score_every` rounds, and a few times at the end. The members get these scores.
        keep_best: a new network gets `--keep-best`. It needs scores.
        patience: a new network stops after so many optimizer steps without a better score, and keeps its best model.
        unfreeze: names of frozen layers that the loop will unfreeze, or True for all. A new network exchanges them from
            the start. None: all, if the script's code unfreezes anything and they have at most 2²⁵ numbers.
        show_common: whether validation and `state_dict()` see the common model during a round. This takes a copy of the
            exchanged parameters on the CPU. False: they see this site's own weights.
        console: format of the node's log on the terminal: "none", "people" or "json". None: warnings, and the
            progress of long starts and transfers.

    Raises:
        ConfigError: if the home is invalid, the model differs from the genesis, or the network has `--privacy`.
            Also if the script trains on in a finished network whose model knows its held-out data, as in a second fold.
        P2PNodeError: from `optimizer.step()` or the end of the block, if the node failed.
        RunFailed: likewise, if most of this site's updates were discarded, training diverged, or nobody trained the
            model. The home still has the final model.
    """
    folder = home or os.environ.get(environment.HOME)
    if environment.PROBE in os.environ or environment.TESTNET in os.environ:
        folder = os.environ[environment.HOME]  # a trial must not touch the real home that a script names
    if not folder:
        raise ConfigError(
            f"home is missing. Remedy: set {environment.HOME} or home= to a folder from `p2pnode init`, or try the "
            "script with `p2pnode testnet -- python SCRIPT`"
        )
    for name, value in (("steps", steps), ("samples", samples), ("patience", patience)):
        if value is not None and (not isinstance(value, int) or value < 1):
            raise ConfigError(f"{name} = {value!r}: not a positive integer. Remedy: give one, or leave it out")
    if evaluate is not None and not callable(evaluate):
        raise ConfigError(
            f"evaluate: a {type(evaluate).__name__}. Remedy: give the function itself, without calling it"
        )
    live, place = LiveModel(model, personal), Home(Path(folder).absolute())
    counted = None if optimizer is None else checked(optimizer, live.module)
    shown = None if data is None else LoopData(data)
    samples = samples or (None if shown is None else len(shown))
    wishes, enter = Wishes(keep_best, patience), partial(entering, live, place, unfreeze)
    if environment.PROBE in os.environ:
        probe = partial(Probe, place, live, int(os.environ[environment.PROBE]), steps, shown, wishes)
        return Network(live, counted, probe, None, enter, Wishes(), show_common=show_common)
    node = partial(NodeThread, place, live, steps, samples, console, shown)
    return Network(live, counted, node, evaluate, enter, wishes, show_common=show_common)


class Network:
    """A training loop's view of its network. `attach` returns it, for one `with` block."""

    def __init__(
        self,
        model: LiveModel,
        optimizer: Optimizer | None,
        make_site: Callable[..., Site],
        evaluate: Evaluate | None,
        enter: Callable[[Ranks, Callable[[str], None]], AbstractContextManager[None]],
        wishes: Wishes,
        *,
        show_common: bool,
    ) -> None:
        self._evaluate, self._entering, self._wishes = evaluate, enter, wishes
        self._view, self._termination = View(model, self.warn, shows=show_common), Termination()
        self._evaluator: Evaluator | None = None
        self._model = model
        self._seen_data = False
        self._optimizer = optimizer
        self._make_site = make_site
        self._site: Site | None = None
        self._ranks: Ranks | None = None
        self._position = Position(State.STOPPED)
        self._watch: Watch | None = None
        self._inside = self._stepped = self._exchanged = False
        self._will_ask = False
        """Whether the loop was last told to go on. It may then complete its epoch without a warning."""
        self._advanced_at = 0.0
        self._scaler: Scaler | None = None
        self._scaler_unused = False
        self._cleanup = ExitStack()
        if optimizer is not None:
            refuse_next_step(optimizer)

    @property
    def scaler(self) -> Scaler:
        """The members' common statistics. `network.scaler(features)` scales them, and fills empty cells.

        Raises:
            ConfigError: before the block, or if the network has none.
        """
        if self._scaler is None:
            raise ConfigError(
                "network.scaler: there are no common statistics. Remedy: create the network with --standardize, give "
                "attach(…, data=features), and use it inside the with block"
            )
        self._scaler_unused = False
        return self._scaler

    @property
    def finished(self) -> bool:
        """Whether the last round is over. Inside the block, further optimizer steps are then undone.

        Raises:
            P2PNodeError: if a loop would wait for it for ever: before the block, or inside it after the node failed.
        """
        if self._ranks is None:
            raise ConfigError(NOT_ENTERED)
        self._will_ask = self._position.state != State.FINISHED
        if self._inside and self._will_ask:
            self._require_running()
        return self._position.state == State.FINISHED

    @property
    def round(self) -> int:
        """The number of completed rounds. A restarted script finds its place in a schedule by it."""
        return (self._evaluated or self._position).round

    @property
    def rounds(self) -> int:
        """The rounds of the whole run: `--steps` of the network."""
        return self._position.rounds

    @property
    def local_steps(self) -> int:
        """The optimizer steps of a round. A slow site takes fewer."""
        return self._position.local_steps

    @property
    def common(self) -> bool:
        """Whether the model is the network's now: right after a round, or while it is shown for validation."""
        if self._evaluated is not None:
            return bool(self._evaluated.common)
        moved = not self._view.common and self._position.state != State.FINISHED
        return self._watch is not None and not moved and not self._watch.changed

    @property
    def score_every(self) -> int:
        """The rounds between two scores of the common model; 0 if the recipe has no such model."""
        return self._position.score_every

    @property
    def score_due(self) -> bool:
        """Whether the network wants a `score` of the present model, and has none from this site."""
        return bool(self._position.score_due) and self.common

    @property
    def keeps_best(self) -> bool:
        """Whether the final model is that of the best round: `--keep-best` of the network."""
        return bool(self._position.keeps_best)

    @property
    def stops_early(self) -> bool:
        """Whether the network ends when its scores stop improving: its `--stop-after`."""
        return bool(self._position.stops_early)

    @property
    def best_round(self) -> int | None:
        """With `keeps_best`, the round of the best model so far. A model is judged in the round that starts from it."""
        return None if self._position.best_round < 0 else self._position.best_round

    @property
    def _evaluated(self) -> Position | None:
        return None if self._evaluator is None else self._evaluator.running

    @property
    def result(self) -> Result | None:
        """An object with the keys of `result.json` as attributes; None before the end, and at other ranks than 0."""
        return self._site.result if isinstance(self._site, NodeThread) else None

    def step(self, *optimizers: Optimizer) -> None:
        """Count an optimizer step, and exchange the model if it ends a round. Only for `attach(model, None)`.

        Args:
            optimizers: those of the loop. The node checks that they train only the model, and keep no copy of it.

        Raises:
            ConfigError: if one trains parameters outside the model.
            P2PNodeError: if the node failed.
        """
        if self._optimizer is not None:
            raise ConfigError("network.step: the optimizer's steps are counted already. Remedy: remove this call")
        self._count_step(optimizers)

    def common_model(self) -> AbstractContextManager[None]:
        """Inside `with network.common_model():`, the model has the last round's outcome instead of its own weights.

        Validation and `state_dict()` get it without this, unless they come more than twice in a round. Use it then,
        and for other reads of the weights, such as a weight average's. It involves neither peers nor other ranks.
        """
        return self._view.held()

    def warn(self, text: str) -> None:
        """Warn once, in the node's log and on the terminal, that the run is not as the script set it up."""
        if self._site is not None:
            self._site.warn(text)

    def report(self, **metrics: SupportsFloat) -> None:
        """Show your evaluation, such as `accuracy=` and `loss=`, in the node's status. It stays at this site.

        Once the network has finished, also after the block, the metrics go into the result. They must be those of the
        final model.

        Raises:
            RunFailed: if the final model's `loss` is not finite.
        """
        if self._position.state == State.FINISHED and self._watch is not None and self._watch.changed:
            self.warn(
                "the model is no longer the network's final one, so its metrics are not in the result. Remedy: report "
                "before you load other weights, cast them, or train on"
            )
        elif self._site is not None:
            plain = {name: value.detach() if isinstance(value, Tensor) else value for name, value in metrics.items()}
            self._site.report({name: float(value) for name, value in plain.items()})

    def score(self, **metrics: SupportsFloat) -> bool:
        """Hand in your own evaluation, as `evaluate` would return it. Returns whether the model is the `common` one.

        If so, the members get it with the running round. Else, and after the last round, it is only a `report`. So the
        final model gets a shared score from `evaluate` alone.

        Raises:
            ConfigError: if it has no `loss`.
        """
        score, common = score_of(metrics, "network.score"), self.common
        if common and self._position.state == State.TRAINS and self._evaluated is None:
            self._position = self._position._replace(score_due=False)
            if isinstance(self._site, NodeThread):
                self._site.hand_in(self.round, score)
        if self._evaluated is None:
            self.report(loss=score.loss, **score.metrics)
        return common

    def __enter__(self) -> Self:
        if self._ranks is not None:
            raise ConfigError("attach: its result serves one with block. Remedy: call p2pnode.attach again")
        if self._optimizer is not None:
            allow_steps(self._optimizer)
        self._ranks = Ranks()
        if self._evaluate is not None:
            self._evaluator = Evaluator(self._evaluate, self._model, self._ranks, self.warn)
            self._make_site = partial(self._make_site, evaluate=self._evaluator.lead)
        with self._cleanup as cleanup:
            cleanup.callback(self._ranks.close)
            cleanup.callback(self._termination.close)
            with self._entering(self._ranks, self.warn):
                self._advance(lambda site: site.start(), whole=True)
            if self._position.state == State.FINISHED:
                seen = repeats.has_seen(self.result, None if self._evaluator is None else self._evaluator.latest)
                self._seen_data = self._ranks.numbers(seen) == [True]
                if seen:
                    self.warn(repeats.SEEN_DATA)
            for text in self._wishes.unmet(keeps_best=self.keeps_best, stops_early=self.stops_early):
                self.warn(text)
            self._share_scaler(self._ranks)
            cleanup.enter_context(balancing.attached())
            cleanup.enter_context(self._view.following())
            steps = Steps(
                self._model.module, self._optimizer, self._view.hide, lambda each: self._count_step([each]), self.warn
            )
            cleanup.enter_context(steps)
            self._cleanup = cleanup.pop_all()
        self._inside = True
        if self._evaluator is not None:
            self._evaluator.entered = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._watch is not None
        self._inside = False
        with self._cleanup:
            self._view.hide()
            if kind is None and not self._stepped and self._watch.changed:
                self.warn(
                    "the script changed the weights after its last counted step, and the final model replaces them. "
                    f"Remedy: load or constrain weights after the with block; {COUNT_STEPS}"
                )
            if self._position.state == State.FINISHED:
                self._watch.undo(last=True)
            elif kind is not None:
                self._stop()
            else:
                self._require_running()
                self._advance(lambda site: site.exchange(trains=False), last=True)

    def _share_scaler(self, ranks: Ranks) -> None:
        own = None if self._site is None else self._site.scaler()
        [columns] = ranks.numbers(0 if own is None else len(own.centre))
        if columns:
            rows = [(0.0,) * columns] * 2 if own is None else [own.centre, own.scale]
            shared = torch.tensor(rows, dtype=torch.float64, device="cpu")
            ranks.tensors([shared])
            self._scaler, self._scaler_unused = Scaler(*map(tuple, shared.tolist())), True

    def _count_step(self, optimizers: Sequence[Optimizer]) -> None:
        if self._position.state == State.FINISHED and self._watch is not None:
            self._watch.undo()
            if self._seen_data:
                raise ConfigError(repeats.SEEN_DATA)
            if self._inside and (not self._will_ask or time.monotonic() - self._advanced_at >= UNDONE_S):
                self.warn(
                    f"the network has finished its {self.rounds} rounds, so further optimizer steps are "
                    "undone. Remedy: break out of the loop when network.finished is true, or give the network more "
                    "--steps"
                )
            return
        self._require_running()
        if self._scaler_unused and self._site is not None:
            self._scaler_unused = False
            self._site.warn("the loop ignores the common statistics. Remedy: train on network.scaler(features)")
        self._model.require_even_ranks()
        assert self._ranks is not None
        self._view.note_step()
        with self._view.unheeded():
            late = self._evaluator and self._evaluator.catch_up()
        if late and isinstance(self._site, NodeThread):
            self._site.hand_in(*late)
        [due] = self._ranks.numbers(self._site is not None and self._site.count_step())
        self._stepped = True
        if due:
            plain = [checked(each, self._model.module) for each in optimizers]  # they may have new groups
            if not self._exchanged:
                self._exchanged = True
                self._check_first_round(self._ranks, plain)
            self._advance(lambda site: site.exchange(trains=True))

    def _check_first_round(self, ranks: Ranks, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            for text in notices.of_optimizer(optimizer):
                self.warn(text)
        for text in balancing.unused():
            self.warn(text)
        own = checksum(self._model.exchanged)
        if ranks.numbers(own) != [own]:
            logging.getLogger("p2pnode").warning(
                "attach: this rank has other weights than rank 0, and only those count. Remedy: train through "
                "DistributedDataParallel; or start each member as a script of its own, without torchrun"
            )

    def _advance(self, work: Callable[[Site], Position], *, whole: bool = False, last: bool = False) -> None:
        """Let rank 0 do this work. All ranks take its position and its model, the `whole` or what rounds change."""
        ranks, position = self._ranks, Position(State.STOPPED)
        assert ranks is not None
        try:
            if ranks.leads:
                self._site = self._site or self._make_site()
                with self._termination.waiting(), self._view.unheeded():
                    position = work(self._site)
        except BaseException as error:
            self._stop()
            if isinstance(error, Exception):  # a signal ends the other ranks, too
                ranks.numbers(*position)
            raise
        while (shared := Position(*ranks.numbers(*position))).state == State.SCORES:
            if self._evaluator is None:
                raise ConfigError("evaluate: only rank 0 has this function. Remedy: give it to attach at every rank")
            with self._view.unheeded():
                self._evaluator.follow(shared)
        self._position = shared
        if self._position.state == State.STOPPED:
            raise P2PNodeError("the node of this site failed. Remedy: see the error of rank 0")
        if self._position.state == State.PROBED:
            raise SystemExit(EXIT_GOOD)
        balancing.share(ranks)
        module = self._model.module
        if shared.written:
            ranks.tensors([*module.parameters(), *module.buffers()] if whole else self._model.changing)
        if shared.stepped:
            self._view.note_own()
            return
        self._watch, self._stepped = self._watch or Watch(self._model, self.warn), False
        self._watch.note_outcome()
        self._view.note_outcome(self.local_steps, written=ranks.leads)
        self._advanced_at = time.monotonic()
        if self._position.state == State.FINISHED and not last:
            self._watch.keep_final()

    def _stop(self) -> None:
        self._position = self._position._replace(state=State.STOPPED)
        if self._site is not None:
            self._site.stop()

    def _require_running(self) -> None:
        if self._position.state != State.TRAINS:
            raise P2PNodeError(
                "the node does not run, so this model is not the network's. Remedy: train inside `with "
                "p2pnode.attach(…)`, and let errors and Ctrl-C leave that block"
            )
