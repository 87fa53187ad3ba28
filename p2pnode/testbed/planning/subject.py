"""What a planned network trains: a task, or a script with a loop of its own."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.loop.probing.description import Description
from p2pnode.monitoring.memory import peak_bytes
from p2pnode.training.differential_privacy.private_gradients import seeded_sums
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer_class import trainer_class

_EVALUATED: int = NodeConfig.model_fields["evaluate_samples"].default


@dataclass(frozen=True)
class Subject:
    """One node's training, apart from its network.

    Args:
        parameters: exchanged.
        peak_bytes: of a process that only trains.
        trainer_bytes: as in `footprint`.
        parts, seconds: `gradient` and `evaluation` of a `Calibration`, still to be measured or known already.
    """

    parameters: int
    peak_bytes: int
    trainer_bytes: int | None = None
    samples: int = 0
    parts: Mapping[str, Callable[[], object]] = field(default_factory=dict)
    seconds: Mapping[str, float] = field(default_factory=dict)


@user_code_errors()
def of_task(task: Task, training: Training, recipe: Recipe, nodes: int) -> Subject:
    """Take one step of a task.

    Raises:
        ConfigError: if the batch is larger than a node's part of the data.
    """
    indices = task.part(0, nodes, 0, training.alpha)
    private = seeded_sums(training, recipe, len(indices), 0, 0)
    trainer = trainer_class(recipe)(task, indices, 0, 0, training, recipe, "cpu", private=private)
    if task.optimiser is not None:  # it makes its state in the first step
        trainer.adopt(trainer.step(0))
    state = sum(tensor.nbytes for tensor in trainer.local_state().values())
    parts: dict[str, Callable[[], object]] = {
        "gradient": lambda: trainer.step(training.steps - 1),
        "evaluation": lambda: trainer.evaluate(_EVALUATED),
    }
    for part in parts.values():
        part()
    return Subject(trainer.length, peak_bytes(), state, len(indices), parts)


def of_script(script: Description, recipe: Recipe) -> Subject:
    """Use what a script has measured.

    Raises:
        ConfigError: if it took no step.
    """
    if script.step_seconds is None:
        raise ConfigError(
            "the script took no optimizer step",
            remedy="let it train inside `with p2pnode.attach(…)`",
            code="plan.no-optimizer-step",
        )
    seconds = {"gradient": recipe.local_steps * script.step_seconds, "evaluation": 0.0}
    return Subject(script.model["parameters"], script.peak_bytes, seconds=seconds)
