"""Secure aggregation without its protocol. It has the node's own norm, rounding, votes, bound and outer step.

The masks are left out, because they cancel exactly. The attackers are as blind as on real nodes.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from random import Random

import numpy as np
import torch

from benchmarks.quality import training
from benchmarks.quality.attackers import stated_sizes, trained_model
from benchmarks.quality.members import Member
from p2pnode.arrays.vectors import Vector
from p2pnode.masking.norm import TensorNorm
from p2pnode.masking.opening import Sum
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import MaskedUpdates, Opened
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.false_sizes import sizes_in_norm
from p2pnode.testbed.attacks.rounds.masks import up_to_the_bound
from p2pnode.testbed.simulation.lockstep import Proposals
from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.common_model import CommonModel
from p2pnode.updates.payload import Claim


class _Unmasked(MaskingMember):
    def masked(self, step: int, update: Vector, bound: float, out: Bytes | None = None) -> Bytes:
        return self.integers(update, bound).view(np.uint8)


class MaskedConsensus:
    """The honest sites of `consensus` under masks, as `Learners`. Their common model is `vector`.

    Args:
        attacking: the site that all attackers train together. They take its update for each honest one.
        lie: of the attackers about the sizes of their tensors. Without one, they state none.
        states_sizes: whether the network has `--tensor-sizes`.
    """

    def __init__(
        self,
        sites: Sequence[training.Site],
        attacking: training.Site | None,
        lie: str | None,
        common: CommonModel,
        committee: Committee,
        *,
        states_sizes: bool,
    ) -> None:
        self.vector, self._common, self._attacking, self._lie = torch.from_numpy(common.vector), common, attacking, lie
        self._sizes = [TensorSizes(site.weights) for site in sites]
        self._members = [
            Member(site, sizes if states_sizes else None) for site, sizes in zip(sites, self._sizes, strict=True)
        ]
        self._scheme = Scheme(committee.n, committee.f, 1, len(common.vector))
        self._masked = MaskedUpdates(_Unmasked(self._scheme, b"", PeerId(0), b"", (), Random(0).randbytes))
        self._masked.norm = TensorNorm(self._sizes[0].tensors)

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        if self._attacking is None:
            return Proposals({})
        own = trained_model(self._attacking, self.vector) - self.vector
        return Proposals(
            dict.fromkeys(map(PeerId, range(len(self._members))), own),
            dict.fromkeys(attackers, own),
            centre=self.vector * 0,
            model=self.vector,
            gradient_sizes=partial(sizes_in_norm, self._masked.norm),
            shapes=self._attacking.shapes,
        )

    def aggregate(self, step: int, vectors: Mapping[PeerId, torch.Tensor]) -> None:
        masked, scheme = self._masked, self._scheme
        updates = [member.update(step, self.vector)[0] for member in self._members]
        honest = [sizes.statement(update) for sizes, update in zip(self._sizes, updates, strict=True)]
        false = [one for index, one in vectors.items() if index >= len(honest) and one.isfinite().all()]
        updates += [up_to_the_bound(one, masked).numpy().copy() for one in false]
        total = np.add.reduce([masked.take(step, one, Claim()).view(np.int32) for one in updates], dtype=np.int32)
        senders = tuple(map(PeerId, range(len(updates))))
        masked.opened = Opened(senders, Sum(scheme, len(senders), total[:VOTES].tolist(), total[scheme.update]))
        masked.advance(step, self._common)
        masked.norm.agree([*stated_sizes(honest, senders, self._lie).values()], scheme.f)
