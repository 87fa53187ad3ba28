"""Secure aggregation without its protocol. It has the node's own norm, rounding, votes, bound and outer step.

The masks are left out, because they cancel exactly. The attackers are as blind as on real nodes.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from random import Random

import numpy as np
import torch

from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.masking.opening import Sum
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import MaskedUpdates, Opened
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.false_sizes import false_sizes, sizes_in_norm
from p2pnode.testbed.attacks.rounds.masks import up_to_the_bound
from p2pnode.testbed.harness.lockstep import Proposals
from p2pnode.testbed.harness.sites import Sites, Update, initial_vector
from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim


class _Unmasked(MaskingMember):
    def masked(self, step: int, update: Vector, bound: float, out: Bytes | None = None) -> Bytes:
        return self.integers(update, bound).view(np.uint8)


class MaskedConsensus:
    """A `Network` under masks. The attackers always train, and take the first one's update for each honest one.

    Args:
        lie: of the attackers about the sizes of their tensors. Without one, they state none.
    """

    def __init__(self, sites: Sites, recipe: Recipe, training: Training, committee: Committee, lie: str | None) -> None:
        self.vector = initial_vector(sites)
        self.common = first_model(self.vector.numpy(), recipe, training, committee.f)
        self._sites, self._lie, self._sizes = sites, lie, TensorSizes(sites.exchanged)
        self._attackers = [one for one in committee.members if one not in sites.honest]
        self._scheme = Scheme(committee.n, committee.f, 1, len(self.vector))
        self._masked = MaskedUpdates(_Unmasked(self._scheme, b"", PeerId(0), b"", (), Random(0).randbytes))
        self._masked.norm = TensorNorm(self._sizes.tensors)
        self._updates: dict[PeerId, Update] = {}

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        self._updates = self._sites.updates(step, [*self._attackers, *self._sites.honest], self.vector)
        if not (own := {member: self._updates.pop(member).change for member in self._attackers}):
            return Proposals({})
        return Proposals(
            dict.fromkeys(self._sites.honest, own[self._attackers[0]]),
            own,
            centre=self.vector * 0,
            model=self.vector,
            gradient_sizes=partial(sizes_in_norm, self._masked.norm),
            shapes=tuple(one.shape for one in self._sites.exchanged),
        )

    def _statement(self, step: int, update: Update) -> Codes:
        self._sizes.factors(step, update.reading)
        return self._sizes.statement(update.change.numpy())

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        masked, scheme = self._masked, self._scheme
        stated = [self._statement(step, one) for one in self._updates.values()]
        false = [vectors[member] for member in self._attackers if is_finite(vectors[member])]
        lie = np.zeros_like(stated[0]) if self._lie is None else false_sizes(self._lie, np.stack(stated))
        stated += [lie] * len(false)
        updates = [one.change.numpy() for one in self._updates.values()]
        updates += [up_to_the_bound(one, masked).numpy().copy() for one in false]
        total = np.add.reduce([masked.take(step, one, Claim()).view(np.int32) for one in updates], dtype=np.int32)
        senders = tuple(map(PeerId, range(len(updates))))
        masked.opened = Opened(senders, Sum(scheme, len(senders), total[:VOTES].tolist(), total[scheme.update]))
        masked.advance(step, self.common)
        masked.norm.agree(stated, scheme.f)
