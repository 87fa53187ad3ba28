"""What a planned network trains: a task, or a script with a loop of its own."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import torch

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.loop.probing.description import Description
from p2pnode.system.memory import peak_bytes
from p2pnode.training.devices import is_gpu, wait_for
from p2pnode.training.differential_privacy.private_gradients import seeded_sums
from p2pnode.training.rehearsal import on_a_device_that_works
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer
from p2pnode.training.trainer_class import trainer_class

_EVALUATED: int = NodeConfig.model_fields["evaluate_samples"].default

_GPU_CALLS, _GPU_S = 3, 0.2
"""A part that runs on a GPU is timed over at least this many calls, and at least this many seconds."""


@dataclass(frozen=True)
class Subject:
    """One node's training, apart from its network.

    Args:
        parameters: exchanged.
        peak_bytes: of a process that only trains.
        trainer_bytes: as in `footprint`.
        parts, seconds: `gradient` and `evaluation` of a `Calibration`, still to be measured or known already.
        devices: on which the model trains; none if its training is not timed.
    """

    parameters: int
    peak_bytes: int
    trainer_bytes: int | None = None
    samples: int = 0
    parts: Mapping[str, Callable[[], object]] = field(default_factory=dict)
    seconds: Mapping[str, float] = field(default_factory=dict)
    devices: Sequence[str] = ("cpu",)


@user_code_errors()
def of_task(
    task: Task, training: Training, recipe: Recipe, nodes: int, device: str = "auto", *, fits_batch: bool = False
) -> Subject:
    """Take one step of a task on the device, which by default is the one that a node would choose.

    With `fits_batch`, a node with less than a batch takes all its samples, as in a testnet.

    Raises:
        ConfigError: if the batch is larger than a node's part of the data.
    """
    indices = task.part(0, nodes, 0, training.alpha)
    if fits_batch and not training.pad_batch:
        training = training.model_copy(update={"local_batch": min(training.local_batch, len(indices))})

    def parts_of(trainer: Trainer) -> dict[str, Callable[[], object]]:
        return {
            "gradient": lambda: trainer.step(training.steps - 1),
            "evaluation": lambda: trainer.evaluate(_EVALUATED),
        }

    def tried(name: str) -> Trainer:
        private = seeded_sums(training, recipe, len(indices), 0, 0)
        trainer = trainer_class(recipe)(task, indices, 0, 0, training, recipe, name, private=private)
        if task.optimiser is not None:  # it makes its state in the first step
            trainer.adopt(trainer.step(0))
        for part in parts_of(trainer).values():
            part()
        return trainer

    trainer = on_a_device_that_works(device, tried)
    state, parts = sum(tensor.nbytes for tensor in trainer.local_state().values()), parts_of(trainer)
    if not is_gpu(first := next(trainer.parameters()).device):
        return Subject(trainer.length, peak_bytes(), state, len(indices), parts)
    seconds = {name: _elapsed_seconds(part, first) for name, part in parts.items()}
    return Subject(trainer.length, peak_bytes(), state, len(indices), seconds=seconds, devices=[str(first)])


def _elapsed_seconds(run: Callable[[], object], gpu: torch.device) -> float:
    """Returns the time of a call until the GPU has finished its work. The processor's clock would miss that work."""
    wait_for([gpu])
    calls, began = 0, time.perf_counter()
    while calls < _GPU_CALLS or time.perf_counter() - began < _GPU_S:
        run()
        wait_for([gpu])
        calls += 1
    return (time.perf_counter() - began) / calls


def of_size(parameters: int) -> Subject:
    """Returns a model of which only the size is known. It trains on no device, in no time."""
    return Subject(parameters, 0, seconds={"gradient": 0.0, "evaluation": 0.0}, devices=())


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
    return Subject(script.model["parameters"], script.peak_bytes, seconds=seconds, devices=script.devices)
