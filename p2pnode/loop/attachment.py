"""`p2pnode.attach`: lets a training loop take part in a network."""

import os
import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import Self, SupportsFloat

from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import environment
from p2pnode.loop.background.node_thread import NodeThread
from p2pnode.loop.distributed.ranks import explain_lost_rank
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.evaluation import Evaluate, score_of
from p2pnode.loop.exchange import Exchange, Options
from p2pnode.loop.guesses.copies import Copies
from p2pnode.loop.guesses.unfreezing import Unfreeze
from p2pnode.loop.probing.probe import Probe
from p2pnode.loop.site import Position, State
from p2pnode.loop.steps import allow_steps, checked, not_entered, refuse_next_step
from p2pnode.loop.stopping_options import StoppingOptions
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.monitoring.levels import Console
from p2pnode.monitoring.log import NOT_AS_SET_UP
from p2pnode.node.runtime.status import Result
from p2pnode.sitedata.loop_data import LoopData
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.parameters.personal import Personal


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
    copies: Copies = None,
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
        model: any module, also inside DDP or torch.compile, or sharded by FSDP2.
            The members exchange its trainable parameters.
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
            the start. None: all, if code in the block unfreezes a part of the model and they have at most 2²⁵ numbers;
            none with peft.
        copies: modules or lists of tensors, such as a moving average, that take the network's weights with the model.
            None: those that were copied from the freshly initialised model.
        show_common: whether a validation during a round, and the checkpoint after it, get the common model. A note says
            so once. A sharded model gets it only inside `Network.common_model`.
        console: format of the node's log on the terminal: "none", "people" or "json". None: warnings, and the
            progress of long starts and transfers.

    Raises:
        ConfigError: if the home is invalid, the model differs from the genesis, or the network has `--privacy`.
            From the first optimizer step, if it trains another model, or a second fold in a finished network.
        P2PNodeError: from `optimizer.step()` or the end of the block, if the node failed.
        RunFailed: likewise, if most of this site's updates were discarded, training diverged, or nobody trained the
            model. The home still has the final model.
    """
    folder = home or os.environ.get(environment.HOME)
    if environment.PROBE in os.environ or environment.TESTNET in os.environ:
        folder = os.environ[environment.HOME]  # a trial must not touch the real home that a script names
    if not folder:
        raise ConfigError(
            "home is missing",
            remedy=f"set {environment.HOME} or home= to a folder from `p2pnode init`, or try the script with `p2pnode "
            "testnet -- python SCRIPT`",
            code="attach.no-home",
        )
    for name, value in (("steps", steps), ("samples", samples), ("patience", patience)):
        if value is not None and (not isinstance(value, int) or value < 1):
            raise ConfigError(
                f"{name} = {value!r}: not a positive integer",
                remedy="give one, or leave it out",
                code="argument.not-a-positive-integer",
            )
    if evaluate is not None and not callable(evaluate):
        raise ConfigError(
            f"evaluate: a {type(evaluate).__name__}",
            remedy="give the function itself, without calling it",
            code="evaluate.not-a-function",
        )
    place = Home(Path(folder).absolute())
    live = LiveModel(model, personal, place.path if place.path.is_dir() else Path(gettempdir()))  # on another machine
    counted = None if optimizer is None else checked(optimizer, live.module)
    shown = None if data is None else LoopData(data)
    samples = samples or (None if shown is None else len(shown))
    stopping, options = StoppingOptions(keep_best, patience), Options(evaluate, unfreeze, copies, show_common)
    attached = None if counted is None else weakref.ref(counted)
    if environment.PROBE in os.environ:
        probe = partial(Probe, place, live, int(os.environ[environment.PROBE]), steps, shown, stopping)
        return Network(
            Exchange(live, attached, place, probe, options._replace(evaluate=None)), counted, StoppingOptions()
        )
    node = partial(NodeThread, place, live, steps, samples, console, shown)
    return Network(Exchange(live, attached, place, node, options), counted, stopping)


class Network:
    """A training loop's view of its network. `attach` returns it, for one `with` block."""

    def __init__(self, exchange: Exchange, optimizer: Optimizer | None, stopping: StoppingOptions) -> None:
        self._exchange, self._optimizer, self._stopping = exchange, optimizer, stopping
        self._entered = False
        if optimizer is not None:
            refuse_next_step(optimizer)

    @property
    def scaler(self) -> Scaler:
        """The members' common statistics. `network.scaler(features)` scales them, and fills empty cells.

        Raises:
            ConfigError: before the block, or if the network has none.
        """
        if (scaler := self._exchange.scaler) is None:
            entry = self._exchange.model.entry
            raise ConfigError(
                "network.scaler: there are no common statistics",
                remedy=f"create the network with --standardize, give {entry.name}(…, data=features), and use it "
                f"inside {entry.end}",
                code="attach.no-common-statistics",
            )
        self._exchange.scaler_used = True
        return scaler

    @property
    def finished(self) -> bool:
        """Whether the last round is over. Inside the block, further optimizer steps are then undone.

        Raises:
            P2PNodeError: if a loop would wait for it for ever: before the block, or inside it after the node failed.
        """
        if not self._entered:
            raise not_entered()
        self._exchange.will_ask = goes_on = self._position.state != State.FINISHED
        if self._exchange.inside and goes_on:
            self._exchange.require_running()
        return not goes_on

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
        moved = not self._exchange.swapper.common and self._position.state != State.FINISHED
        return not moved and not self._exchange.changes.changed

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
        return self._exchange.evaluator.running if self._position.state == State.TRAINS else None

    @property
    def _position(self) -> Position:
        return self._exchange.position

    @property
    def result(self) -> Result | None:
        """An object with the keys of `result.json` as attributes; None before the end, and at other ranks than 0."""
        return self._exchange.backend.result

    def step(self, *optimizers: Optimizer) -> None:
        """Count an optimizer step, and exchange the model if it ends a round. Only for `attach(model, None)`.

        Args:
            optimizers: those of the loop. The node checks that they train only the model, and keep no copy of it.

        Raises:
            ConfigError: if one trains parameters outside the model.
            P2PNodeError: if the node failed.
        """
        if self._exchange.attached is not None:
            raise ConfigError(
                "network.step: the optimizer's steps are counted already",
                remedy="remove this call",
                code="attach.steps-counted-twice",
            )
        self._exchange.step(optimizers)

    def common_model(self) -> AbstractContextManager[None]:
        """Inside `with network.common_model():`, the model has the last round's outcome instead of its own weights.

        Validate and save inside it, and nothing needs to be guessed. It involves neither peers nor other ranks, but
        each rank of a sharded model must enter it for its own part.
        """
        return self._exchange.common_model() if self._exchange.inside and self._evaluated is None else nullcontext()

    def warn(self, text: str) -> None:
        """Warn once, in the node's log and on the terminal, that the run is not as the script set it up."""
        self._warn(Finding(NOT_AS_SET_UP, "note", text))

    def report(self, **metrics: SupportsFloat) -> None:
        """Show your evaluation, such as `accuracy=` and `loss=`, in the node's status. It stays at this site.

        Once the network has finished, also after the block, the metrics go into the result. They must be those of the
        final model.

        Raises:
            RunFailed: if the final model's `loss` is not finite.
        """
        if self._position.state == State.FINISHED and self._exchange.changes.changed:
            text = "the model is no longer the network's final one, so its metrics are not in the result"
            remedy = "report before you load other weights, cast them, or train on"
            self._warn(Finding("attach.metrics-not-of-final-model", "note", text, remedy))
        else:
            plain = {name: value.detach() if isinstance(value, Tensor) else value for name, value in metrics.items()}
            self._exchange.backend.report({name: float(value) for name, value in plain.items()})

    def score(self, **metrics: SupportsFloat) -> bool:
        """Hand in your own evaluation, as `evaluate` would return it. Returns whether the model is the `common` one.

        If so, the members get it with the running round. Else, and after the last round, it is only a `report`. So the
        final model gets a shared score from `evaluate` alone.

        Raises:
            ConfigError: if it has no `loss`.
        """
        score, common = score_of(metrics, "network.score"), self.common
        if common and self._position.state == State.TRAINS and self._evaluated is None:
            self._exchange.position = self._position._replace(score_due=False)
            self._exchange.backend.hand_in(self.round, score)
        if self._evaluated is None:
            self.report(loss=score.loss, **score.metrics)
        return common

    def _warn(self, warning: Finding) -> None:
        """Log one of p2pnode's own warnings once, with its code. The callbacks of trainers use this, too."""
        self._exchange.backend.warn(warning)

    def _serve_callback(self, entry: EntryPoint, stopping: StoppingOptions, optimizers: Sequence[object]) -> None:
        """Before a callback enters: address its user in remedies, and report only these wishes.

        Raises:
            ConfigError: if an optimizer of the trainer has parameters outside the model. So the command that creates
                a network from the script refuses it, too.
        """
        self._exchange.model.entry, self._stopping = entry, stopping
        self._exchange.model.shards.reshard()  # a validation may have left gathered weights in the place of the shards
        for optimizer in optimizers:
            self._exchange.checked(optimizer)

    def __enter__(self) -> Self:
        if self._entered:
            raise ConfigError(
                "attach: its result serves one with block",
                remedy="call p2pnode.attach again",
                code="attach.entered-twice",
            )
        if self._optimizer is not None:
            allow_steps(self._optimizer)
        self._entered = True
        self._exchange.enter()
        self._optimizer = None  # a script that lets go of it has replaced it
        for warning in self._stopping.unmet(keeps_best=self.keeps_best, stops_early=self.stops_early):
            self._warn(warning)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        explain_lost_rank(error)
        self._exchange.leave(failed=kind is not None)
