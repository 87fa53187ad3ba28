"""Defines the built-in task `regression`: a linear regression of six agents, whose solution is known.

The last agent is the Byzantine one. Agent i holds one observation (a_i, b_i) and has the cost (b_i − a_i·x)². The costs
are nearly 2f-redundant: for any five agents, the minimiser of any four of them lies within `EPSILON` of the minimiser
of all five.

Source: the benchmark of arXiv 2101.09337 (n = 6, f = 1). Minimiser, ε, L = 2 and μ = 0.712 were checked by enumeration.
"""

import torch
from torch import Tensor, nn

from p2pnode.training.datasets.samples import Samples

EPSILON = 0.0890
"""The least-squares solution moves by at most this Euclidean distance when one honest agent is left out."""

_START = (-0.0085, -0.5643)
_HONEST = (
    ((0.8, 0.5), 1.3349),
    ((0.5, 0.8), 1.3376),
    ((0.0, 1.0), 1.0033),
    ((-0.5, 0.8), 0.2142),
    ((-0.8, 0.5), -0.3615),
)
_FAULTY = ((1.0, 0.0), 0.9108)


def regression_data() -> tuple[Samples, Samples]:
    """Returns the training set and the test set of the regression benchmark.

    The training set has one observation for each of the six agents, and the Byzantine agent's comes last. The test set
    is built so that the loss of a model x on it is ‖x − x_H‖²/2, where x_H minimises the honest agents' costs.
    """
    rows = (*_HONEST, _FAULTY)
    features = torch.tensor([a for a, _ in rows], device="cpu")
    observed = torch.tensor([[b] for _, b in rows], device="cpu")
    honest = len(_HONEST)
    minimiser = torch.linalg.lstsq(features[:honest].double(), observed[:honest].double()).solution.float()
    return Samples((features, observed)), Samples((torch.eye(2, device="cpu"), minimiser))


def linear() -> nn.Module:
    """Returns the benchmark's linear model, which has 2 weights and no bias, set to the benchmark's starting point."""
    module = nn.Linear(2, 1, bias=False)
    with torch.no_grad():
        module.weight.copy_(torch.tensor([_START], device="cpu"))
    return module


def within_epsilon(outputs: Tensor, minimiser: Tensor) -> Tensor:
    """Returns 1 if the model's weights are within `EPSILON` of the honest agents' minimiser, and otherwise 0.

    This is the task's metric. The test inputs are the identity matrix, so `outputs` holds the model's weights.
    """
    distance: Tensor = torch.linalg.vector_norm(outputs - minimiser)
    return (distance < EPSILON).double()
