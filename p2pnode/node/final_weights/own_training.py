"""Trains the own models of a site whose task the node trains: one alone, and one from the joint model."""

import math
from collections.abc import Callable
from functools import partial

from torch import nn

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.extensions.user_code import describe_error, user_code_errors
from p2pnode.monitoring.log import Log
from p2pnode.node.final_weights.own_models import CHEAP_NUMBERS, save_own
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.evaluation.baseline import optimizer_steps, score
from p2pnode.sitedata.evaluation.choice import Candidate
from p2pnode.sitedata.evaluation.comparison import Comparison, Scores
from p2pnode.sitedata.evaluation.preference import Tested
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.training.trainer import Trainer

_CHEAP_SAMPLES = 2000
"""Without `compare`, the models are scored on at most so many test samples."""


class OwnTraining:
    """Gives a site its own models after the run. The worker's thread calls it. The trainer has the joint model."""

    def __init__(self, task: SiteTask, trainer: Trainer, config: NodeConfig, stopped: Callable[[], bool]) -> None:
        self._task, self._trainer, self._config, self._stopped = task, trainer, config, stopped
        self._compares = task.untrained is not None
        self._models: dict[ModelKind, Candidate] = {}

    def compare(self) -> Comparison | None:
        """Trains alone, and returns the comparison with the joint model; see `SiteTask.compare`."""
        steps = None if self._task.site.genesis.training.newton else optimizer_steps(self._task.genesis_at_home)
        return self._task.compare(self._trainer.module, self._config, self._stopped, partial(self._keep, steps=steps))

    def candidates(self, log: Log) -> dict[ModelKind, Candidate]:
        """Tunes the joint model, and returns all models. The result is empty if the site has none of its own.

        The run has finished, so a failure is only logged.
        """
        if not self._is_wanted():
            return {}
        try:
            with user_code_errors():
                if "joint" not in self._models:
                    self._keep("joint", self._trainer.module, None)
                self._keep("tuned", *self._task.tuned(self._trainer.module, self._config, self._stopped))
        except Exception as error:  # The model may not be copyable, and the device or the disk may be full.
            log.info("no tuned model", reason=describe_error(error))
        return self._models if "joint" in self._models and len(self._models) > 1 else {}

    def _is_wanted(self) -> bool:
        """A model without noise is made only on request."""
        task, genesis = self._task, self._task.site.genesis
        if not task.has_held_out or genesis.left_out is not None or self._config.compare is False:
            return False
        is_small = sum(one.numel() for one in nn.Module.parameters(self._trainer.module)) <= CHEAP_NUMBERS
        return self._compares or (is_small and genesis.training.privacy is None)

    def _keep(self, kind: ModelKind, module: nn.Module, steps: int | None) -> Scores:
        """Makes the model a candidate, saves it if it is the site's own, and returns its scores."""
        task, site, limit = self._task, self._task.site, None if self._compares else _CHEAP_SAMPLES
        with self._trainer.evaluating() as batch:
            scores = task.score(module) if task.is_table else score(module, task, batch, self._stopped, limit)
        tested = Tested.of_scores(scores)
        if kind == "joint":
            self._models[kind] = Candidate(tested)
        # A training that was cut short must not replace the file that an earlier result names.
        elif not self._stopped() and (math.isfinite(tested.value) or kind == "alone"):
            self._models[kind] = Candidate(tested, steps, save_own(site.home, site.genesis, kind, module, site.scaler))
        return scores
