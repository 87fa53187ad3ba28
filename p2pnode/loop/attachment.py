"""Defines `p2pnode.attach`, which lets a user's own training loop take part in a network, and the object that it
returns.
"""

import os
import sys
import weakref
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import Self, SupportsFloat, cast

from torch import nn
from torch.optim import Optimizer

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import environment
from p2pnode.loop.background.node_thread import NodeThread
from p2pnode.loop.distributed.ranks import explain_lost_rank
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.evaluation import Evaluate, score_of
from p2pnode.loop.exchange import AttachSession, Options
from p2pnode.loop.guesses.copies import Copies
from p2pnode.loop.guesses.unfreezing import Unfreeze
from p2pnode.loop.left_out import end_script_if_left_out
from p2pnode.loop.probing.probe import Probe
from p2pnode.loop.site import Position, State
from p2pnode.loop.steps import allow_steps, checked, not_entered, refuse_next_step
from p2pnode.loop.stopping_options import StoppingOptions
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.monitoring.levels import Console
from p2pnode.monitoring.log import NOT_AS_SET_UP
from p2pnode.node.runtime.status import Result
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.loop_data import LoopData
from p2pnode.sitedata.statistics import Scaler
from p2pnode.system.start_directory import located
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
) -> Network:
    """Runs a node beside your own training loop: `with p2pnode.attach(model, optimizer) as network:`.

    When you enter the block, the model takes the network's current weights. After every `local_steps` optimizer steps,
    a round ends: `optimizer.step()` waits for the peers, and the model takes the round's outcome in place. Leaving the
    block waits for the last round, and the model is then the final one. An exception or Ctrl-C stops the node at once
    instead.

    In a network with `--overlap`, the loop keeps training during the exchange, and a later step returns with the
    outcome. The step after that adds what the site has learned in between. Only the last round always makes the loop
    wait.

    Under `torchrun`, all ranks must attach and take equally many steps. Together they are one member.

    Args:
        model: The members exchange the trainable parameters of this module. It may be wrapped in DDP or torch.compile,
            or sharded by FSDP2.
        optimizer: The node counts the steps of this optimizer. If you have several, give the one that steps last. If
            you give None, call `Network.step` yourself.
        home: This is the node's folder, from `p2pnode init` or `keygen`. The default is the variable P2PNODE_HOME.
            With P2PNODE_ALONE=1, the script trains without a network, and no home is read or written.
        steps: Give the number of optimizer steps of your whole loop, if you know it. A new network then gets as many
            rounds as these steps need.
        samples: Give the number of this site's training samples if the network has `--average-samples`.
        data: Give this site's training data as raw features, a data set or a loader. The node checks them against the
            genesis and the peers. A network with `--standardize` computes `Network.scaler` from them.
        personal: Each site trains these layers for itself. Give the name of a layer, such as "head", or a list of
            names.
        evaluate: This function scores the network's model on this site's held-out data.
            It takes the model, and returns numbers by name. One must be "loss", and "samples" may give the number of
            samples; 0 means no score. All ranks call it, in evaluation mode and without gradients. It may tune the
            model with an optimizer of its own, whose steps are then undone. In `consensus`, it runs at the start, every
            `Network.score_every` rounds and a few times at the end, and the members get the scores. The other recipes
            call it about ten times on the way, at most every `evaluate_every` steps and at least every 1,000 optimizer
            steps. At the end they score the initial and the final model. Their scores stay here.
        keep_best: If this is true, a new network gets `--keep-best`, and ends with its best model. That needs scores.
        patience: A new network stops after this many optimizer steps without a better score, and keeps its best model.
        unfreeze: Name the frozen layers that the loop will unfreeze, or give True for all. A new network exchanges them
            from the start. By default it exchanges all frozen layers if code in the block unfreezes a part of the
            model, they have at most 2²⁵ numbers, and the model does not use peft.
        copies: These modules or lists of tensors, such as a moving average, take the network's weights together with
            the model. By default, all that were copied from the freshly initialised model do so.
        show_common: If this is true, a validation during a round gets the common model, and so does the checkpoint
            after it. A note says so once. A sharded model gets the common weights only inside `Network.common_model`.
        console: This sets the format of the node's log on the terminal: "none", "people" or "json". By default the
            terminal shows warnings, and the progress of long starts and transfers.

    Raises:
        ConfigError: The home is invalid, the model differs from the genesis, or the network has `--privacy`. The first
            optimizer step raises it if it trains another model, or a second fold in a finished network.
        P2PNodeError: The node has failed. `optimizer.step()` or the end of the block raises it.
        RunFailed: Most of this site's updates were discarded, training diverged, or nobody trained the model. It comes
            from the same places. The home still has the final model.
    """
    is_alone, own_model = environment.is_alone(), cast("ModelKind | None", os.environ.get(environment.OWN_MODEL))
    folder = os.devnull if is_alone else environment.home_of_script(home)
    if not folder:
        raise ConfigError(
            "home is missing",
            remedy=f"set {environment.HOME} or home= to a folder from `p2pnode init`. To try the script, run `p2pnode "
            f"testnet -- python SCRIPT`, or set {environment.ALONE}=1 to train without a network",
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
    place = Home(located(folder, environment.HOME))
    # A rank on another machine has no home folder, so it keeps large copies in the temporary folder.
    live = LiveModel(model, personal, place.path if place.path.is_dir() else Path(gettempdir()))
    counted = None if optimizer is None else checked(optimizer, live.module)
    shown = None if data is None else LoopData(data)
    samples = samples or (None if shown is None else len(shown))
    stopping, options = StoppingOptions(keep_best, patience), Options(evaluate, unfreeze, copies, show_common)
    attached = None if counted is None else weakref.ref(counted)
    if environment.PROBE in os.environ:
        probe = partial(Probe, place, live, int(os.environ[environment.PROBE]), steps, shown, stopping, samples)
        session = AttachSession(
            live, attached, place, lambda _: probe(evaluates=evaluate is not None), options._replace(evaluate=None)
        )
        return Network(session, counted, StoppingOptions())
    if own_model or is_alone:
        from p2pnode.loop.alone import Alone, OwnRun

        lone = partial(OwnRun, place, live, own_model, steps) if own_model else lambda _: Alone(steps, shown)
        session = AttachSession(live, attached, place, lone, options._replace(show_common=False))
        session.scaler_used = is_alone  # Only a network can demand that the loop scales its features.
        return Network(session, counted, StoppingOptions())
    node = partial(NodeThread, place, live, steps, samples, console, shown)
    return Network(AttachSession(live, attached, place, node, options), counted, stopping)


class Network:
    """Tells a training loop the state of its network, and takes the loop's metrics.

    `attach` returns this context manager. It serves one `with` block, during which the node runs.
    """

    def __init__(self, exchange: AttachSession, optimizer: Optimizer | None, stopping: StoppingOptions) -> None:
        self._exchange, self._optimizer, self._stopping = exchange, optimizer, stopping
        self._entered, self._restored_steps = False, 0
        if optimizer is not None:
            refuse_next_step(optimizer)

    @property
    def scaler(self) -> Scaler:
        """Returns the feature statistics that all members share.

        The call `network.scaler(features)` scales the features by them, and fills empty cells.

        Raises:
            ConfigError: The block has not begun, or the network has no common statistics.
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
        """Returns True if the network's last round is over. Inside the block, further optimizer steps are then undone.

        Raises:
            P2PNodeError: The block has not begun, or the node has failed inside it. A loop that waits for True would
                otherwise never end.
        """
        if not self._entered:
            raise not_entered()
        self._exchange.will_ask = goes_on = self._position.state != State.FINISHED
        if self._exchange.inside and goes_on:
            self._exchange.require_running()
        return not goes_on

    @property
    def round(self) -> int:
        """Returns the number of completed rounds."""
        return (self._evaluated or self._position).round

    @property
    def global_step(self) -> int:
        """Returns the number of optimizer steps that lie behind the network, including those that this site has missed.

        It rises with each step, and jumps after a restart or a missed round. Advance your schedule and your data to it.
        With `steps=`, it counts in the steps of your own loop, and never exceeds them. Once you have read it, the node
        expects the loop to skip the steps that it has missed, and no longer makes up for them in later rounds.
        """
        self._exchange.backend.global_step_read = True
        return self._position.global_step

    @property
    def rounds(self) -> int:
        """Returns the number of rounds of the whole run, which is the network's `--steps`."""
        return self._position.rounds

    @property
    def local_steps(self) -> int:
        """Returns the number of optimizer steps in a round. A slow site takes fewer."""
        return self._position.local_steps

    @property
    def common(self) -> bool:
        """Returns True if the model now has the network's weights, and not this site's own.

        That is so right after a round, and while a validation is given these weights.
        """
        if self._evaluated is not None:
            return bool(self._evaluated.common)
        moved = not self._exchange.swapper.common and self._position.state != State.FINISHED
        return not moved and not self._exchange.changes.changed

    @property
    def score_every(self) -> int:
        """Returns the number of rounds between two scores of the common model, or 0 if the recipe has no such model."""
        return self._position.score_every

    @property
    def score_due(self) -> bool:
        """Returns True if the network wants a `score` of the present model, and has none from this site yet."""
        return bool(self._position.score_due) and self.common

    @property
    def keeps_best(self) -> bool:
        """Returns True if the network has `--keep-best`, so that its final model is that of the best round."""
        return bool(self._position.keeps_best)

    @property
    def stops_early(self) -> bool:
        """Returns True if the network has `--stop-after`, so that it ends when its scores stop improving."""
        return bool(self._position.stops_early)

    @property
    def best_round(self) -> int | None:
        """Returns the round of the best model so far, or None if there is none or `keeps_best` is false.

        A model is judged in the round that starts from it.
        """
        return None if self._position.best_round < 0 else self._position.best_round

    @property
    def _evaluated(self) -> Position | None:
        """Returns the position of the model that the script's `evaluate` is scoring now, or None outside such a
        call.
        """
        return self._exchange.evaluator.running if self._position.state == State.TRAINS else None

    @property
    def _position(self) -> Position:
        return self._exchange.position

    @property
    def result(self) -> Result | None:
        """Returns the result of the run, as an object whose attributes are the keys of `result.json`.

        It is None before the network has finished, and at other ranks than 0.
        """
        return self._exchange.backend.result

    def step(self, *optimizers: Optimizer) -> None:
        """Counts an optimizer step, and exchanges the model if that step ends a round.

        Call it only if you wrote `attach(model, None)`.

        Args:
            optimizers: Give the loop's optimizers. The node checks that they train only the model, and keep no copy of
                it.

        Raises:
            ConfigError: An optimizer trains parameters outside the model, or `attach` was given an optimizer.
            P2PNodeError: The node has failed.
        """
        if self._exchange.attached is not None:
            raise ConfigError(
                "network.step: the optimizer's steps are counted already",
                remedy="remove this call",
                code="attach.steps-counted-twice",
            )
        self._exchange.step(optimizers)

    def common_model(self) -> AbstractContextManager[None]:
        """Returns a context in which the model has the last round's outcome instead of this site's own weights.

        Validate and save inside `with network.common_model():`, and nothing needs to be guessed. The call involves
        neither peers nor other ranks, but each rank of a sharded model must enter it for its own part.
        """
        return self._exchange.common_model() if self._exchange.inside and self._evaluated is None else nullcontext()

    def warn(self, text: str | Finding) -> None:
        """Warns once, in the node's log and on the terminal, that the run is not as the script set it up.

        A plain text gets the code `run.not-as-set-up`, and a finding keeps its own.
        """
        self._exchange.backend.warn(text if isinstance(text, Finding) else Finding(NOT_AS_SET_UP, "note", text))

    def report(self, **metrics: SupportsFloat) -> None:
        """Shows your own metrics, such as `accuracy=` and `loss=`, in the node's status. They stay at this site.

        `train_loss=` gives the curve of the training loss, in the dashboard and in TensorBoard.

        Once the network has finished, the metrics go into the result, also after the block. They must then be those of
        the final model. With `samples=0`, they count as not measured, as does a NaN loss after a score of 0 samples.

        Raises:
            RunFailed: The final model's `loss` is not finite.
        """
        if self._exchange.evaluator.is_of_no_data(metrics):
            return
        if self._position.state == State.FINISHED and self._exchange.changes.changed:
            text = "the model is no longer the network's final one, so its metrics are not in the result"
            remedy = "report before you load other weights, cast them, or train on"
            self.warn(Finding("attach.metrics-not-of-final-model", "note", text, remedy))
        else:
            self._exchange.report(metrics)

    def score(self, **metrics: SupportsFloat) -> bool:
        """Hands in your own evaluation of the model, and returns True if that model is the `common` one.

        Give the numbers that `evaluate` would return. The members get a score of the common model with the running
        round. For any other model, and after the last round, the call is only a `report`. So only `evaluate` can give
        the final model a shared score.

        Raises:
            ConfigError: The metrics have no `loss`.
        """
        common = self.common
        is_shared = common and self._position.state == State.TRAINS and self._evaluated is None
        score = self._exchange.evaluator.accepted(score_of(metrics, "network.score"), self.round, on_the_way=is_shared)
        if is_shared:
            self._exchange.position = self._position._replace(score_due=False)
        if is_shared and score is not None:
            self._exchange.backend.hand_in(self.round, score)
        if self._evaluated is None and score is not None:
            self.report(loss=score.loss, **score.metrics)
        return common

    def _serve_callback(
        self, entry: EntryPoint, stopping: StoppingOptions, optimizers: Sequence[object], restored_steps: int
    ) -> None:
        """Prepares this network for use by a trainer's callback, before the callback enters it.

        Args:
            entry: Remedies will use these words, which suit the user of that trainer.
            stopping: Entering warns only if the network does not follow these options. The callback reports the
                trainer's own.
            optimizers: These optimizers of the trainer are checked against the model.
            restored_steps: The trainer's checkpoint holds this many optimizer steps, which `steps=` has left out.

        Raises:
            ConfigError: An optimizer has parameters outside the model. Since this check comes before entering, the
                command that creates a network from the script refuses it too.
        """
        self._exchange.model.entry, self._stopping, self._restored_steps = entry, stopping, restored_steps
        # A validation may have left gathered weights in the place of the shards.
        self._exchange.model.shards.reshard()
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
        self._exchange.enter(self._restored_steps)
        # Only a weak reference stays, so the checks can see when the script drops its optimizer for another.
        self._optimizer = None
        for warning in self._stopping.unmet(keeps_best=self.keeps_best, stops_early=self.stops_early):
            self.warn(warning)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        explain_lost_rank(error)
        if kind is not None and (cause := error or sys.exception()) is not None:  # The callbacks give only the kind.
            self._exchange.backend.script_ended(cause)
        self._exchange.leave(failed=kind is not None)
        if kind is None:
            end_script_if_left_out()
