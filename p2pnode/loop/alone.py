"""Runs a script without a network: to debug it, or to train one of the site's own models for `--compare`."""

import math
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import environment, hooks
from p2pnode.loop.background.reports import with_report
from p2pnode.loop.site import Backend, Position, State
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.node.final_weights.own_models import add_to_result, save_own, tested_by_script
from p2pnode.node.final_weights.own_runs import not_trained
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.runtime.status import Result
from p2pnode.node.runtime.task_setup import load_start
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.evaluation.baseline import TailMean, steps_at_home
from p2pnode.sitedata.evaluation.choice import Candidate
from p2pnode.sitedata.loop_data import LoopData
from p2pnode.sitedata.site import scaler_of
from p2pnode.sitedata.statistics import Scaler
from p2pnode.storage.homes.kept_models import checked_run
from p2pnode.system.files import is_file
from p2pnode.system.memory import peak_bytes
from p2pnode.training.parameters import weights

type Evaluate = Callable[[int, bool, bool], Score | None]

_STEPS, _LOCAL_STEPS = 500, 10
"""A script that does not state its steps takes as many as in a new network, in rounds of the same length."""


class Alone(Backend):
    """Is the backend of a script that trains without a network. Its rounds leave the weights as they are.

    It reads no home and writes no file. `steps` and `data` mean the same as for `attach`.
    """

    def __init__(self, steps: int | None, data: LoopData | None, local_steps: int = _LOCAL_STEPS) -> None:
        self._steps, self._data, self._local_steps = steps or _STEPS, data, local_steps
        self._taken, self._began, self._warned = 0, time.time(), set[str]()
        self._evaluate: Evaluate | None = None

    def start(self, evaluate: Evaluate | None) -> Position:
        self._evaluate = evaluate
        return self._position(State.TRAINS)

    def scaler(self) -> Scaler | None:
        return None if self._data is None else self._data.own_scaler()

    def count_step(self) -> bool:
        self._taken += 1
        return self._taken % self._local_steps == 0 or self._taken == self._steps

    @property
    def global_step(self) -> int:
        return self._taken

    def exchange(self, *, trains: bool) -> Position:
        return self._position(State.TRAINS) if trains and self._taken < self._steps else self._finish()

    def report(self, metrics: Mapping[str, float]) -> None:
        if self.result is not None:
            self.result = with_report(self.result, metrics)

    def warn(self, warning: Finding) -> None:
        if warning.message not in self._warned:
            self._warned.add(warning.message)
            _say(f"{warning.message} [{warning.code}]")

    def _finish(self) -> Position:
        position, now, score = self._position(State.FINISHED), time.time(), self._score()
        self.result = Result(
            "alone", None, None, None, position.round, self._began, now, {}, {}, 0, 0, peak_bytes() / 2**20, 0.0, {}
        )
        metrics = {} if score is None else {"loss": score.loss, **score.metrics}
        self.report(metrics)
        figures = "".join(f", {name} {value:.4g}" for name, value in metrics.items())
        _say(f"this script has trained alone, without a network: {self._taken} steps{figures}")
        return position

    def _score(self) -> Score | None:
        return None if self._evaluate is None else self._evaluate(self._position(State.TRAINS).round, False, False)

    def _position(self, state: State) -> Position:
        done, rounds = (math.ceil(steps / self._local_steps) for steps in (self._taken, self._steps))
        return Position(state, done, rounds, self._local_steps, written=False, global_step=self._taken)


class OwnRun(Alone):
    """Trains one of the own models of a finished home, adds it to the home's result, and ends the script there.

    The model `alone` begins with the network's initial weights. The model `tuned` begins with the joint model, and
    takes a quarter of the steps. The code after the training never runs, so it cannot replace the joint results.

    Raises:
        ConfigError: The script has no `evaluate`, goes on from a checkpoint, or would replace one by `torch.save`.
    """

    def __init__(
        self, home: Home, model: LiveModel, kind: ModelKind, steps: int | None, restored_steps: int = 0
    ) -> None:
        config = NodeConfig.load(home.config)
        self._home, self._model, self._kind, self._genesis = home, model, kind, load_genesis(home, config)
        local_steps = config.local_steps or self._genesis.resolved_recipe.local_steps
        super().__init__(steps or self._genesis.training.steps * local_steps, None, local_steps)
        self._end = self._steps if kind == "alone" else steps_at_home(self._steps, compares=True)
        self._tail, self._saved, self._held = TailMean(self._end), set[Path](), ExitStack()
        if restored_steps:
            raise not_trained()

    def start(self, evaluate: Evaluate | None) -> Position:
        if evaluate is None:
            raise _unscored(self._model)
        load_start(self._home, self._genesis, self._model.module, self._model.personal)
        if self._kind == "tuned":
            self._load_joint()
        self._held.enter_context(hooks.before_saving(self._require_new))
        return super().start(evaluate)._replace(written=True)

    def stop(self) -> None:
        self._held.close()

    def _require_new(self, file: Path) -> None:
        """Refuses to replace a file that this run has not saved itself, since it may hold the joint model."""
        if is_file(file) and file not in self._saved:
            raise ConfigError(
                f"compare: the script would replace {file} by this site's own model",
                remedy=f"save below {environment.HOME}, or not while the variable {environment.OWN_MODEL} is set",
                code="compare.script-overwrites",
            )
        self._saved.add(file)

    def scaler(self) -> Scaler | None:
        return scaler_of(self._home, self._genesis)

    def count_step(self) -> bool:
        return super().count_step() or self._taken == self._end

    def exchange(self, *, trains: bool) -> Position:
        if trains and self._kind == "tuned":
            self._tail.add(self._taken, self._model.read())
        if trains and self._taken < self._end:
            return self._position(State.TRAINS)
        if not self._taken:
            raise not_trained()
        if self._tail.mean is not None:
            self._model.write(self._tail.mean)
        with self._home.lock():
            if (own := self._score()) is None:
                raise _unscored(self._model)
            digest = save_own(self._home, self._genesis, self._kind, self._model.module, self.scaler())
            self._load_joint()  # It is scored again, since the script's data may have changed since the run.
            if (joint := self._score()) is None:
                raise _unscored(self._model)
            of_joint, of_own = tested_by_script(joint, own)
            add_to_result(self._home, self._kind, of_joint, Candidate(of_own, self._taken, digest))
        return Position(State.PROBED)

    def _load_joint(self) -> None:
        file = checked_run(self._home).model
        weights.load_weights(self._model.module, weights.Stored(file), file)


def _say(text: str) -> None:
    print(f"p2pnode: {text}", file=sys.stderr)


def _unscored(model: LiveModel) -> ConfigError:
    return ConfigError(
        "compare: the script has no score of its model", remedy=model.entry.score, code="compare.no-test-data"
    )
