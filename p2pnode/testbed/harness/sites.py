"""What the networks of the harness need of the members that train."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from torch import Tensor, nn

from p2pnode.protocols.header import PeerId
from p2pnode.training.gradient_weighting.weighting import Reading
from p2pnode.updates.payload import Claim


class Update(NamedTuple):
    """A site's change of the model in one round, before any weighting, and the gradient sizes if it has any."""

    change: Tensor
    claim: Claim
    reading: Reading | None


class Sites(Protocol):
    """The honest members, which come first, and the attackers. Each keeps its optimizer from round to round.

    Attributes:
        module, exchanged: one site's model and its exchanged parameters. They have the initial weights at first.
    """

    honest: Sequence[PeerId]
    module: nn.Module
    exchanged: Sequence[nn.Parameter]

    def models(self, step: int, starts: Mapping[PeerId, Tensor]) -> dict[PeerId, Tensor]:
        """Trains each of these members from its start, and returns the models, which are valid until the next round.

        A member that misses the round is left out.
        """

    def updates(self, step: int, members: Sequence[PeerId], common: Tensor) -> dict[PeerId, Update]:
        """Trains as `models` does, from the common model of `consensus`.

        Raises:
            NonFinite: if an honest site diverges.
        """


def initial_vector(sites: Sites) -> Tensor:
    """Returns a copy of the model of sites that have not trained yet, as a float32 vector on the CPU."""
    return nn.utils.parameters_to_vector(sites.exchanged).detach().float().cpu()
