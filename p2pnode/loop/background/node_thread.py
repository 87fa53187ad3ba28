"""Runs the node of a training script in a background thread, and starts it anew after each change of the members."""

import asyncio
import gc
import json
import math
import os
import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import uvloop
from torch import Tensor

from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home, load_genesis, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import DiskError, Interrupted, P2PNodeError, with_remedy
from p2pnode.extensions.user_code import import_object
from p2pnode.findings import Finding
from p2pnode.loop import balancing, environment
from p2pnode.loop.background import start_warnings
from p2pnode.loop.background.forks import kept_from_children
from p2pnode.loop.background.learner import LoopLearner
from p2pnode.loop.background.pace import StepsPerRound, steps_before, steps_left
from p2pnode.loop.background.progress import Progress
from p2pnode.loop.background.reports import with_earlier_report, with_report
from p2pnode.loop.background.resumption import RateWatch
from p2pnode.loop.evaluation import InitialWeights, LoopExaminer
from p2pnode.loop.host_output import decoupled_output
from p2pnode.loop.left_out import require_started_by_command, unattended_runs
from p2pnode.loop.requirements import require_loop_network
from p2pnode.loop.signals import exit_on_signals
from p2pnode.loop.site import TRAIN_LOSS, Backend, Position, State
from p2pnode.loop.weights.live_model import LiveModel, checksum
from p2pnode.monitoring.activity import reminding
from p2pnode.monitoring.levels import Console
from p2pnode.monitoring.log import open_log
from p2pnode.monitoring.tensorboard import folder_of_run, writing_metrics
from p2pnode.network.buffer_pool import BUFFERS
from p2pnode.node.assembly import ByzantineWrapper
from p2pnode.node.endings.attempt import Attempt, is_failure
from p2pnode.node.final_weights.own_models import CHEAP_NUMBERS, save_own, tested_by_script, with_own_models
from p2pnode.node.final_weights.saving import save_final
from p2pnode.node.peer_rates import PeerRates
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.scoreboard import Scoreboard
from p2pnode.node.runtime.build import build_node, open_run
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.node.runtime.startup.preparation import Script
from p2pnode.node.runtime.task_setup import load_start, start_replaces_trained
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.evaluation.choice import Candidate
from p2pnode.sitedata.loop_data import LoopData, require_data
from p2pnode.sitedata.site import scaler_of
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.parameters.personal import frees_outputs
from p2pnode.training.parameters.start_weights import Start

if TYPE_CHECKING:
    from p2pnode.training.gradient_weighting.weighting import Reading

UNCOUNTED = "the loop trained, but no step was counted, so this site contributed nothing"
"""A run fails with this text if the script changed its weights, but the node never counted an optimizer step."""

_MOST = 0.9
"""A script gets a warning if the network ends before it has taken this share of its planned optimizer steps.

The share is below 1 because any busy machine loses a few steps.
"""

_LARGE = 2**20
"""If a model has at least this many parameters, a garbage collection frees the vectors of a node that has ended."""

_running: weakref.WeakSet[NodeThread] = weakref.WeakSet()
"""This set holds the started nodes of this process, so that they can be stopped when Python exits."""


class NodeThread(Backend):
    """Runs a real member's node in a background thread, as the `Backend` of a training loop.

    It holds the lock of the node's folder from `start` until it is stopped. The arguments mean the same as those of
    `attach`. A trainer that has restored `restored_steps` from its checkpoint plans only the `steps` after them.

    Raises:
        ConfigError: The node's folder is invalid, or a training loop cannot join its network.
    """

    def __init__(
        self,
        home: Home,
        model: LiveModel,
        steps: int | None,
        samples: int | None,
        console: Console | None,
        data: LoopData | None,
        restored_steps: int = 0,
    ) -> None:
        self._scores: Scoreboard | None = None
        self._home, self._model, self._samples, self._console = home, model, samples, console
        self._steps, self._restored_steps = steps, restored_steps
        self._config = NodeConfig.load(home.config)
        self._genesis = load_genesis(home, self._config)
        require_loop_network(self._genesis, home)
        require_started_by_command(home, self._genesis)
        require_data(self._genesis, data, model.entry.name)
        self._opening = partial(balancing.join, balancing.require_active(self._genesis), warn=self.warn)
        free = frees_outputs(model.module, model.personal)
        self._check_data = None if data is None else partial(data.at_site, personal=free)
        self._testnet = json.loads(os.environ.get(environment.TESTNET, "{}"))
        # A testnet names the function that makes its member Byzantine, so an honest node never loads any attack.
        attacks = self._testnet.get("attacks")
        self._byzantine = import_object(self._testnet.get("byzantine", ""), environment.TESTNET) if attacks else None
        self._ask = passphrase_prompt()
        self._held = ExitStack()
        self._thread = threading.Thread(target=self._run, name="p2pnode", daemon=True)
        self._stop_node: Callable[[], object] = lambda: None
        self._stopping = self._is_removed = False
        self._failure: BaseException | None = None
        self._completed = self._counted = self._expected = self._planned_end = self._at_start = 0
        self._warned: set[str] = set()
        self._round_steps = 0
        self._tuned: tuple[Score, int, str] | None = None
        self._steps_per_round: StepsPerRound | None = None
        self._steps_before: Callable[[int], int] = lambda _: 0
        self._rates = RateWatch(model.entry, self.warn)

    def start(self, evaluate: Callable[[int, bool, bool], Score | None] | None) -> Position:
        self._examiner = LoopExaminer(self._in_the_loop, evaluate)
        self._examiner.scored_local = self._keep_tuned
        self._held.enter_context(self._home.lock())
        self._attempt = self._held.enter_context(Attempt(self._home))
        try:
            return self._start()
        except BaseException as error:
            self._attempt.end(error)
            raise

    def _start(self) -> Position:
        home, config, module = self._home, self._config, self._model.module
        self._held.enter_context(decoupled_output(self._console))
        self._deadline, self._loop_thread = self._held.enter_context(exit_on_signals()), threading.get_ident()
        progress = Progress(shown=self._console is None)
        self._log = open_log(
            home.log,
            config.name,
            self._console or "people",
            "info" if self._console else "warning",
            bytes_max=config.log_bytes_max,
            watch=progress.note,
        )
        # The passphrase is asked for here, in the script's thread, where Ctrl-C arrives.
        load_member(home, open_run(home, config, self._log), config.name, self._ask)
        with reminding(lambda seconds: self._log.info("starting", doing="loads the weights", seconds=seconds)):
            replaced = not self._testnet and start_replaces_trained(home, module)
            warnings = list(start_warnings.about_weights(module, home.start, replaces_trained=replaced))
            load_start(home, self._genesis, module, self._model.personal)
            Start(home).keep(module)
        for warning in warnings:
            self.warn(warning)
        if self._examiner.measures and self._genesis.resolved_recipe.consensus is None:
            self._examiner.initial = InitialWeights(self._model, home.path)
            self._held.callback(setattr, self._examiner, "initial", None)
        self._learner = LoopLearner(self._model, self._samples, self.warn)
        _running.add(self)
        self._thread.start()
        position = self.exchange(trains=True)
        progress.starting, self._at_start = False, checksum(self._model.exchanged)
        left = steps_left(position, self._steps_per_round)
        self._planned_end = self._steps_before(position.rounds) if self._steps else 0
        self._expected = min(self._steps or 0, left, self._planned_end - position.global_step)
        restored = bool(self._restored_steps)
        # A restarted script plans the whole run again. Its first step shows whether it skips the completed ones.
        self._resumed_at = position if position.round and position.state == State.TRAINS and not restored else None
        for warning in (
            *start_warnings.about_schedule(
                position, None if self._resumed_at else self._steps, left, restored=restored
            ),
            *start_warnings.about_settings(self._genesis, config, home.config, self._samples),
            *unattended_runs(home, self._genesis),
        ):
            self.warn(warning)
        return position

    def scaler(self) -> Scaler | None:
        return scaler_of(self._home, self._genesis)

    @property
    def keeps_common(self) -> bool:  # type: ignore[override]
        return not self._learner.overlaps

    def common(self) -> Tensor | None:
        return None if self._learner.ahead else self._learner.base

    def count_step(self) -> bool:
        if not self._counted:
            self._begin_to_count()
        if self._skips and self._steps is not None and self.global_step == self._steps:
            self.warn(start_warnings.beyond_plan(self._steps, self._genesis.training.steps * self._learner.local_steps))
        self._counted += 1
        learner, usual = self._learner, self._learner.local_steps
        if self._counted != self._steps:
            return learner.count_step()
        if learner.round + 1 == self._genesis.training.steps:
            # The script's last step ends the run, so that its last validation has the final model.
            learner.local_steps = 1
        try:
            return learner.count_step() or self._ends_ahead
        finally:
            learner.local_steps = usual

    def _begin_to_count(self) -> None:
        """Fits the first round to a script that has read `global_step` by now, and checks a restarted one's plan."""
        if self._skips:
            self._plan_round()
        if (position := self._resumed_at) is not None:
            follows_plan = self._skips or self._steps_per_round is not None
            room = self._steps_before(position.rounds) if follows_plan else position.rounds * position.local_steps
            for warning in start_warnings.about_schedule(position, self._steps, room):
                self.warn(warning)

    @property
    def _skips(self) -> bool:
        """Returns True if the script skips the steps that it has missed, so that it need not catch up on them."""
        return self.global_step_read and not self._restored_steps

    def _plan_round(self) -> None:
        """Sets the optimizer steps of the present round and of the next, if the script's plan decides them."""
        learner = self._learner
        if self._skips and self._steps is not None:
            usual = self._config.local_steps or self._genesis.resolved_recipe.local_steps
            first, second, third = map(self._steps_before, range(learner.round, learner.round + 3))
            learner.local_steps = second - first or (usual if first == self._steps else 1)
            learner.next_steps = None if third - second in (0, usual) else third - second
        elif self._steps_per_round is not None:
            before = self._counted - learner.taken
            learner.local_steps = self._steps_per_round.local_steps(learner.round, before)
            learner.next_steps = self._steps_per_round.local_steps(learner.round + 1, before + learner.local_steps)

    @property
    def ends_round(self) -> bool:
        return self._learner.ends_round

    @property
    def global_step(self) -> int:
        step = self._learner.round + self._learner.ahead
        first, following = self._steps_before(step), self._steps_before(step + 1)
        # A site that catches up takes more steps than the round's share.
        return max(first, min(first + self._learner.taken, following - 1))

    def take_rates(self, rates: Sequence[tuple[float, float]]) -> None:
        self._rates.end_round(self._learner.round, rates)

    def take_reading(self, reading: Reading) -> None:
        self._learner.reading = reading

    @property
    def _ends_ahead(self) -> bool:
        """Returns True if the script has taken its last planned step while the last round but one is still exchanged.

        That happens only if training overlaps the exchange, and the last round is short.
        """
        learner = self._learner
        return learner.ahead and self._counted == self._steps and learner.round + 2 == self._genesis.training.steps

    def exchange(self, *, trains: bool) -> Position:
        learner, entry = self._learner, self._model.entry
        self._round_steps = learner.taken
        if not trains and not self._counted and checksum(self._model.exchanged) != self._at_start:
            self.flaw = with_remedy(UNCOUNTED, entry.count_steps)
        left = 0 if trains else self._genesis.training.steps - learner.round - learner.ahead - 1
        for warning in start_warnings.about_empty_rounds("the loop has ended", left, entry):
            self.warn(warning)
        if learner.serve(trains=trains and not self._ends_ahead):
            if learner.stepped:
                if not learner.overlaps:  # The round was interrupted, and may go on in another network.
                    self._plan_round()
                return self._position(State.TRAINS, learner.round)._replace(stepped=True, written=learner.written)
            self._rates.begin_round(learner.round, follows_step=self.global_step_read)
            self._plan_round()
            return self._position(State.TRAINS, learner.round)
        self._thread.join()
        self._conclude()
        if trains and not (self.stopped_early or self._is_removed):
            self._warn_if_cut_short()
        self.stop()
        return self._last_position

    def _warn_if_cut_short(self) -> None:
        """A loop that skips what it has missed keeps up with its plan, unless the members have shortened the run."""
        if self._skips:
            reached, expected = self._last_position.global_step, self._planned_end
            remedy = "before the members shorten a run, fit the script's schedule to the new length"
        else:
            reached, expected = self._counted, self._expected
            remedy = "raise --patience, or plan fewer steps at this slow site"
        if reached < _MOST * expected:
            text = (
                f"the network finished after {reached} of the script's {self._steps} optimizer steps, so its "
                "schedules are cut short"
            )
            self.warn(Finding("attach.schedule-cut-short", "note", text, remedy))

    @property
    def stopped_early(self) -> bool:
        """Returns True if the network has ended before its last round because its scores stopped improving."""
        scores = None if self.result is None else self.result.scores
        return scores is not None and scores.get("stopped_after") is not None

    def hand_in(self, step: int, score: Score) -> None:
        if self._learner.ahead:
            entry = self._model.entry
            text = (
                "network.score: with --overlap, this model's round has left already, so the members may not get the "
                "score"
            )
            remedy = f"give {entry.name} evaluate=, or check {entry.network}.score_due after every step"
            self.warn(Finding("attach.score-too-late", "note", text, remedy))
        self._examiner.handed = step, score

    def report(self, metrics: Mapping[str, float]) -> None:
        named = {name: value for name, value in metrics.items() if name != "loss"}
        if self.result is None:
            self._learner.train_loss = metrics.get(TRAIN_LOSS, self._learner.train_loss)
            if metrics.keys() == {TRAIN_LOSS}:  # It is no evaluation, and must not replace the last one.
                return
            accuracy, loss = metrics.get("accuracy", math.nan), metrics.get("loss", math.nan)
            self._learner.reported = Evaluation(accuracy, loss, 1, metrics=named, metric_only="loss" not in metrics)
            self._examiner.reports.update(metrics)
            return
        before, self.result = self.result, with_report(self.result, metrics)
        self.result.record(self._home, self._genesis, removed=self._is_removed)
        if before.failure is None:
            self.result.require_success()

    def warn(self, warning: Finding) -> None:
        if warning.message not in self._warned:
            self._warned.add(warning.message)
            self._log.warning("not as set up", reason=warning.message, code=warning.code)

    def note(self, text: str) -> None:
        self._log.info("guessed", note=text)

    def script_ended(self, error: BaseException) -> None:
        if is_failure(error) and self._failure is None and self.result is None:
            self._attempt.report(self._log, error)

    def stop(self) -> None:
        if self._thread.is_alive():
            self._stopping = True
            # The node's event loop may have closed already.
            with suppress(RuntimeError):
                self._stop_node()
            self._learner.leave()
            self._thread.join()
        self._held.close()

    def _position(self, state: State, step: int) -> Position:
        """Returns the position that tells the loop this state after `step` rounds, with the network's present
        scoring.
        """
        weighs = bool(self._genesis.recipe.gradient_weighting or self._genesis.recipe.tensor_sizes)
        taken = self.global_step if state == State.TRAINS else self._steps_before(step)
        rounds, local_steps = self._genesis.training.steps, self._learner.local_steps
        position = Position(state, step, rounds, local_steps, weighs=weighs, global_step=taken)
        if (scores := self._scores) is None:
            return position
        return position._replace(
            score_every=scores.every,
            score_due=state == State.TRAINS and not self._learner.ahead and scores.lacks_own(step),
            stops_early=self._genesis.stop_after is not None,
            keeps_best=scores.keeps_best,
            best_round=(scores.summary["best"] or {"round": -1})["round"],
        )

    def _conclude(self) -> None:
        """Completes a run after the node's thread has ended: saves the final model, and raises the run's failure if
        any.
        """
        if self._failure is not None:
            raise self._failure
        if self.result is None:
            raise P2PNodeError(
                "the node left before its network finished", remedy=f"see {self._home.log}", code="attach.node-left"
            )
        # The node has saved a certified or a kept model itself.
        if not (self.result.certified or self.result.kept_step):
            save_final(self._home, self._genesis, self._model.module, self._completed)
        if self._completed < self._genesis.training.steps:
            text = f"the members removed this site after round {self._completed}. The model is that round's"
            self.warn(Finding("attach.site-removed", "note", text))
        if self._tuned is not None and self._examiner.final is not None:
            local, steps, digest = self._tuned
            joint, tuned = tested_by_script(self._examiner.final, local)
            models: dict[ModelKind, Candidate] = {"joint": Candidate(joint), "tuned": Candidate(tuned, steps, digest)}
            self.result = with_own_models(self.result, models, self._home, self._log)
            self.result.record(self._home, self._genesis, removed=self._is_removed)
        if self.flaw is not None and self.result.failure is None:
            self.result = replace(self.result, failure=self.flaw)
            self.result.record(self._home, self._genesis, removed=self._is_removed)
        self.result.require_success()
        if self._examiner.final_reports:
            self.report(self._examiner.final_reports)

    # The methods below run in the node's threads.

    def _keep_tuned(self, score: Score) -> None:
        """Keeps the site's model of the last round, which is the joint one after a short training that cost nothing."""
        is_wanted = self._config.compare or (self._config.compare is None and self._model.length <= CHEAP_NUMBERS)
        if is_wanted and score.is_valid and self._genesis.left_out is None:
            with suppress(DiskError):  # The run does not depend on it.
                digest = save_own(self._home, self._genesis, "tuned", self._model.module, self.scaler())
                self._tuned = score, self._round_steps, digest

    def _in_the_loop(self, work: Callable[[], Score | None]) -> Score | None:
        """Has the training loop's thread run an evaluation of the script, and returns its score to the node's thread.

        Once the loop has left, the learner does its work in the node's thread. The script's code must never run there,
        so this raises `Interrupted` instead.
        """

        def unless_left() -> Score | None:
            if self._stopping:
                raise Interrupted("the training loop was left")
            return work()

        return self._learner.ask(unless_left)

    def _run(self) -> None:
        """Runs the node until its last network has ended or it is stopped. A failure is kept for the loop's thread to
        raise.
        """
        try:
            goes_on = True
            while goes_on and not self._stopping:
                goes_on = uvloop.run(self._run_in_network())
                self._stop_node = lambda: None
                if goes_on or self._model.length >= _LARGE:
                    gc.collect()  # An ended node has reference cycles, and Python rarely collects objects this old.
        except BaseException as error:
            self._failure = error
            self._attempt.report(self._log, error)
        finally:
            BUFFERS.clear()
            self._learner.node_ended()

    async def _run_in_network(self) -> bool:
        """Builds the node for the home's present network, and runs it until that network ends or the node is stopped.

        Returns True if the members have agreed on a change, so that the node must go on in the next network.
        """
        repeated_result = partial(with_earlier_report, self._home)
        script = Script(
            self._learner, self._examiner, self._check_data, self._opening, repeated_result, self._loop_thread
        )
        admin = os.environ.get(environment.ADMIN)
        node = build_node(self._home, self._log, self._tamper(), ask=self._ask, script=script, admin=admin)
        self._attempt.node_starts()
        self._deadline.node = node
        self._scores = node.worker.scores
        self._genesis = load_genesis(self._home, self._config)
        self._learner.local_steps = self._config.local_steps or self._genesis.resolved_recipe.local_steps
        self._steps_per_round, self._learner.next_steps = (
            StepsPerRound.of(self._genesis, self._config, self._steps, self._restored_steps),
            None,
        )
        planned = self._steps and self._restored_steps + self._steps
        former = self._steps_before if self._counted else None
        self._steps_before = steps_before(self._genesis, self._config, planned, former)
        if not self._genesis.recipe.secure_aggregation:  # A schedule by epochs shows the size of a site's data.
            node.rates = self._rates.peers = PeerRates(self._genesis.f, shares=self._config.share_scores)
        loop = asyncio.get_running_loop()
        self._stop_node = lambda: loop.call_soon_threadsafe(node.stop)
        if self._stopping:
            node.stop()
        folder = folder_of_run(os.environ.get(environment.TENSORBOARD), self._genesis.left_out_name)
        async with writing_metrics(node.status, self._config.name, self._log, folder, node.history):
            with kept_from_children(self._home.pid, self._ports(node)):
                result = await node.run()
        self._is_removed = node.is_removed
        self._deadline.node = None  # The node's vectors must be freed before the next one is built.
        self.result, self._completed = result if node.decision is None else None, node.worker.model_step
        self._last_position, self._scores = self._position(State.FINISHED, self._completed), None
        return node.move_on()

    def _ports(self, node: NodeRuntime) -> set[int]:
        """Returns the TCP ports on which this node and the other members listen."""
        addresses = (node.config.listen, node.config.admin, *(member.address for member in self._genesis.members))
        return {split_address(address)[1] for address in addresses if address is not None} - {0}

    def _tamper(self) -> ByzantineWrapper | None:
        """Returns the wrapper that makes this node Byzantine if a testnet has ordered attacks, and otherwise None."""
        if self._byzantine is None:
            return None
        behaviour = self._byzantine(self._home, self._testnet["attacks"], self._testnet["liars"], self._ask)
        self._log.warning("this node is Byzantine", attacks=behaviour.attacks)
        wrapper: ByzantineWrapper | None = behaviour.tamper
        return wrapper


def _stop_all() -> None:
    """Stops every node that a script has started in this process."""
    # Hugging Face's Trainer tells no callback of an exception. In an interactive shell, the last one may be long past.
    uncaught = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    for node in list(_running):
        if uncaught is not None and node._thread.is_alive():
            node.script_ended(uncaught)
        node.stop()


# A script may end without leaving its block. Before `atexit`, Python would wait for the worker that waits for the loop.
threading._register_atexit(_stop_all)  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=_running.clear)
