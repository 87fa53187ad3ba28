"""Lets a site of an asynchronous recipe end with its best model, if it finds the last one ruined.

These nodes have no common model to vote on, so each decides by its own scores, as a site of `consensus` votes. The
kept files hold weights by name. A learner adopts only its vector, which is therefore saved beside them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, cast

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.node.final_weights.keeping import as_score
from p2pnode.node.rounds.scores.best import own_part, put_model
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import wants_back
from p2pnode.storage.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from p2pnode.storage.homes.kept_models import KeptModels
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.normalisation import running_statistics

_MODEL = "model"


@contextmanager
def own_statistics(learner: Learner, model: Vector) -> Iterator[None]:
    """Inside, the learner has this site's running statistics in place of those that the members have pooled."""
    pooled = running_statistics(cast("Sequence[Any]", learner.norm_layers))
    put_model(learner, model.copy(), own_part(learner))
    try:
        yield
    finally:
        learner.adopt_statistics(pooled)


class WayBack:
    """Holds the state of the best kept model, also across restarts. `network` is `Genesis.first_network`."""

    def __init__(self, home: Home, network: bytes, learner: Learner) -> None:
        self._file, self._network, self._learner = home.kept / "best.state", network, learner

    def save(self, step: int, model: Vector) -> None:
        """Saves the learner's present model as the best. The keeper warns of a full disk."""
        with suppress(DiskError):
            save_checkpoint(self._file, self._network, Checkpoint(step, {_MODEL: model, **own_part(self._learner)}))

    def choice(self, kept: KeptModels, last: Score, initial: Score | None) -> Checkpoint | None:
        """Returns the state to go back to, or None if the model with the `last` score stays."""
        if kept.best is None:
            return None
        best = as_score(kept.scores[kept.best])
        if best.samples != last.samples or not wants_back(last, best, initial):
            return None
        state = load_checkpoint(self._file, self._network)
        return state if state is not None and state.step == kept.best else None

    def take(self, state: Checkpoint) -> Vector:
        """Gives the learner this model, and returns its exchanged weights. The run's checkpoint keeps the last one."""
        model = state.tensors.pop(_MODEL).view(np.float32)
        put_model(self._learner, model, state.tensors)
        return model
