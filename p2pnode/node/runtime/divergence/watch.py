"""Follows the size of a node's model through a run, and keeps the last model from before a divergence.

The node writes a model to disk only when the weights begin to grow, so a calm run pays one pass over them in each step.
"""

from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.final_weights.saving import final_content
from p2pnode.node.rounds.scores.best import loaded_model, own_part
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import Record
from p2pnode.node.runtime.divergence.growth import Growth, has_grown, size_of
from p2pnode.node.runtime.divergence.judgement import Divergence, judge_divergence
from p2pnode.storage.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from p2pnode.training.learner import Learner
from p2pnode.training.parameters.normalisation import running_statistics
from p2pnode.training.parameters.weights import write_tensors

_SAVED, _MODEL = "growth", "model"
"""These are the names of the sizes and of the exchanged weights in a checkpoint."""


class DivergenceWatch:
    """Records each step of a run in a `Growth`, also across restarts and changes of the network.

    Args:
        initial: The size of the run's initial model.
        checkpoint: The node resumes from it. One of an earlier release has no sizes.
    """

    def __init__(
        self, home: Home, genesis: Genesis, learner: Learner, initial: float, checkpoint: Checkpoint | None
    ) -> None:
        self._home, self._genesis, self._learner = home, genesis, learner
        self._local_steps = genesis.resolved_recipe.local_steps
        saved = None if checkpoint is None else checkpoint.tensors.get(_SAVED)
        self._growth = Growth(initial) if saved is None else Growth.load(saved.tobytes())

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns the arrays that a checkpoint must hold."""
        return {_SAVED: np.frombuffer(self._growth.dump(), np.uint8)}

    def before_step(self, step: int, model: Callable[[], Vector], before: float, size: float) -> None:
        """Records that `step` is about to change this model, which has the size `before`; see `Growth.observe`."""
        if self._growth.observe(step + 1, before, size, self._local_steps):
            sound = Checkpoint(step, {_MODEL: model(), **own_part(self._learner)})
            save_checkpoint(self._home.sound_state, self._genesis.first_network, sound)

    def judge(self, final: Vector, record: Record, score: Score | None) -> Divergence | None:
        """Returns what shows that the run has diverged or may have; see `judge_divergence`."""
        if self._genesis.training.newton:  # It says itself whether it has converged, and which terms have no estimate.
            return None
        return judge_divergence(self._growth, size_of(final), record, score)

    def conclude(self, final: Vector, *, in_doubt: bool) -> str | None:
        """Writes the last sound model by name if the final one is `in_doubt`, and the weights have grown since.

        Returns a sentence that names the file, or None if there is none. The learner keeps its `final` model.
        """
        home, genesis, learner = self._home, self._genesis, self._learner
        home.sound_model.unlink(missing_ok=True)
        sound = load_checkpoint(home.sound_state, genesis.first_network) if in_doubt else None
        if sound is None:
            home.sound_state.unlink(missing_ok=True)
            return None
        model = sound.tensors.pop(_MODEL).view(np.float32)
        if not has_grown(size_of(final), size_of(model)):
            return None
        statistics = running_statistics(cast("Sequence[Any]", learner.norm_layers))
        with loaded_model(learner, model, sound.tensors, final.copy()):
            learner.statistics()  # A task measures them anew for this model.
            write_tensors(home.sound_model, *final_content(home, genesis, learner.module, sound.step))
        learner.adopt_statistics(statistics)
        unit = "step" if genesis.resolved_recipe.consensus is None else "round"
        return f"The weights began to grow after {unit} {sound.step}, and {home.sound_model} has the model of that time"
