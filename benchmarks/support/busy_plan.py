"""What `benchmarks.speed.busy` and its sites exchange. It does not import torch, so the command starts quickly."""

from dataclasses import dataclass
from enum import StrEnum


class Optimizer(StrEnum):
    SGD = "sgd"
    ADAM = "adam"


class Tensors(StrEnum):
    LARGE = "large"
    SMALL = "small"


@dataclass(frozen=True, slots=True)
class Workload:
    """Describes the training of each site: `millions` of weights, and a step of `step_s` seconds."""

    millions: float
    step_s: float
    optimizer: Optimizer
    tensors: Tensors


@dataclass(frozen=True, slots=True)
class Mark:
    """Holds a site's totals when it trains again after a round.

    Args:
        rounds, steps: The site has completed this many rounds and optimizer steps.
        seconds: This is the time of a monotonic clock.
        cpu_s: All threads of the process have used this much CPU time.
        sent_bytes: The site's peers have acknowledged this many bytes. It is 0 if the system does not count them.
        peak_bytes: The process has had at most this much resident memory.
        device: This is the name of the GPU.
    """

    rounds: int
    steps: int
    seconds: float
    cpu_s: float
    sent_bytes: int
    peak_bytes: int
    device: str
