"""Offers the defence of `consensus` to other programs, on plain tensors and without a node."""

import math
from collections.abc import Sequence
from statistics import mode

import numpy as np
import torch
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import Codes, Statements
from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee, honest_majority_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.payload import Claim

_SITES_MOMENTUM = 0.9


class Aggregator:
    """The default rule of `consensus`, with its memory and its outer step. Call one object once in each round.

    It runs a node's own code, in float32 on the CPU. All members weigh alike, and send their updates uncompressed.
    Gradient weighting is not included. Each member has an honest judge, whose secret follows from torch's seed. A
    refused call changes nothing.

    Args:
        f: the number of members that may be Byzantine.
        rounds: the length of the run. The outer learning rate falls in its second half, and the rounds at its ends have
            a limit.
        local_steps: the optimizer steps in an update. With fewer than five, there is no outer momentum, so the rule
            also takes gradients.
        shapes: those of the tensors that make up an update, in their order. Without them, the judges see no layers, and
            an attacker can do much more harm.

    Attributes:
        shares: each member's weight in the last aggregate, where 1 is its weight in a plain mean.
    """

    def __init__(
        self, f: int, rounds: int, *, local_steps: int = 10, shapes: Sequence[Sequence[int]] | None = None
    ) -> None:
        for name, value, least in (("f", f, 0), ("rounds", rounds, 1), ("local_steps", local_steps, 1)):
            if not isinstance(value, int) or value < least:
                raise ConfigError(f"{name} = {value!r}", remedy=f"give an int of {least} or more", code="rule.bad-call")
        settings = RecipeSettings(name="consensus", codec="float32", local_steps=local_steps)
        self._recipe = settings.for_new_network().recipe(Committee(1, 0))  # Only the protocol needs n ≥ 3f+1.
        self._training = Training(steps=rounds, local_batch=1, momentum=_SITES_MOMENTUM, lr=1.0)
        self._f, self._step, self._shapes = f, 0, shapes
        self._common: CommonModel | None = None
        self.shares: list[float] = []

    def __call__(
        self,
        updates: Tensor | Sequence[Tensor | None],
        model: Tensor | None = None,
        second_moments: Sequence[Sequence[Tensor] | None] | None = None,
    ) -> Tensor:
        """Returns the next model, with the dtype and device of `model`. Without one, it returns the change in float32.

        The cap on growth needs the model, since it compares the updates with the weights.

        `updates` has each member's flat change of the model, always in the same order. One that is None or not finite
        is left out. Under Adam, pass each member's `exp_avg_sq` of each tensor as `second_moments`, or None for a
        member that states none. Without them, the rule lacks the norm of the gradient sizes, and treats the sites
        as if they trained by SGD.
        """
        present = {PeerId(at): _flat(f"update {at}", one) for at, one in enumerate(updates) if one is not None}
        self._require_round(len(updates), len(present))
        if (common := self._common) is None:
            length = mode(map(len, present.values()))
            common = first_model(np.zeros(length, np.float32), self._recipe, self._training, self._f)
            shapes = [(length,)] if self._shapes is None else self._shapes
            if (weights := sum(map(math.prod, shapes))) != length:
                raise ShapeMismatch(f"the shapes have {weights} weights, but the updates have {length}")
            if common.needs_opinions:
                fold, names = Fold(shapes, str(torch.initial_seed()).encode()), [*map(str, range(len(updates)))]
                common.judges += (Judge(fold, names, PeerId(member)) for member in range(len(updates)))
        form = common.format
        sent = {at: form.encode(_array(f"update {at}", one, form.length), Claim()) for at, one in present.items()}
        valid = {member: payload for member, payload in sent.items() if form.is_valid(payload)}
        if len(valid) < honest_majority_quorum(self._f):
            raise NonFinite(f"only {len(valid)} of {len(sent)} updates are finite, where f={self._f} needs 2f+1")
        stated = None if second_moments is None else _statements([*second_moments], len(updates), form.length)
        model = None if model is None else _flat("model", model)
        common.vector[:] = 0 if model is None else _array("model", model, form.length)
        if not np.isfinite(common.vector).all():
            raise NonFinite("the model has NaN or infinity")
        opinions = {member: common.judges[member].opinions() for member in valid} if common.judges else None
        counted = common.advance(self._step, valid, stated, opinions)
        self._common, self._step, self.shares = common, self._step + 1, [0.0] * len(updates)
        for member, contribution in counted.items():
            self.shares[member] = contribution.share or 0.0
        result = torch.from_numpy(common.vector.copy())
        return result.to(present[min(valid)].device) if model is None else result.to(model)

    def _require_round(self, members: int, present: int) -> None:
        if self._step == self._training.steps:
            cause, remedy = f"all {self._step} rounds are done", "give more rounds, or make a new Aggregator"
        elif self.shares and members != len(self.shares):
            cause = f"{members} updates, but the rule remembers {len(self.shares)} members by their places"
            remedy = "give None for an absent member"
        elif members > ROUND_MEMBERS_MAX:
            cause, remedy = f"{members} updates", f"give those of at most {ROUND_MEMBERS_MAX} members, as rows"
        elif present < honest_majority_quorum(self._f):
            cause, remedy = (
                f"{present} updates are present, but f={self._f} needs 2f+1",
                "give more updates, or lower f",
            )
        else:
            return
        raise ConfigError(cause, remedy=remedy, code="rule.bad-call")


def _flat(name: str, given: object) -> Tensor:
    if not isinstance(given, Tensor | np.ndarray):
        raise TypeError(f"{name} must be one flat tensor, as from parameters_to_vector; got {type(given).__name__}")
    vector = given.detach() if isinstance(given, Tensor) else torch.from_numpy(given.copy())
    if not (vector.ndim == 1 and len(vector) and vector.is_floating_point()):
        raise ShapeMismatch(f"{name} must be floating, of shape (d,); got {vector.dtype}, {tuple(vector.shape)}")
    return vector


def _array(name: str, vector: Tensor, length: int) -> Vector:
    if len(vector) != length:
        raise ShapeMismatch(f"{name} has {len(vector)} weights, but the other updates have {length}")
    return vector.to("cpu", torch.float32).numpy()


def _statements(moments: Sequence[Sequence[Tensor] | None], members: int, length: int) -> Statements | None:
    """Returns the gradient sizes that nodes with these second moments would state."""
    for tensors in (one for one in moments if one is not None):
        if not isinstance(tensors, Sequence) or not all(isinstance(one, Tensor | np.ndarray) for one in tensors):
            raise ShapeMismatch(
                "second_moments must have a list for each member, of tensors in the parameters' shapes",
                remedy="give zeros for a parameter that has had no gradient",
            )
    layouts = {tuple(one.shape for one in tensors) for tensors in moments if tensors}
    if not layouts:
        return None
    form = SizeFormat(layouts.pop())
    if layouts or len(moments) != members or form.parts[-1].weights.stop != length:
        raise ShapeMismatch(f"second_moments must have {members} lists of equally shaped tensors, of {length} weights")
    return Statements(form.parts, {PeerId(member): _codes(form, tensors) for member, tensors in enumerate(moments)})


def _codes(form: SizeFormat, tensors: Sequence[Tensor] | None) -> Codes:
    means = np.zeros(form.nbytes)
    for part, tensor in zip(form.parts, tensors or (), strict=False):
        if part.length:
            matrix = torch.as_tensor(tensor, device="cpu").detach().double().reshape(-1, part.width)
            means[part.rows] = (matrix.mean(dim=1) if part.has_rows else matrix.mean()).numpy()
            means[part.columns] = matrix.mean(dim=0).numpy() if part.has_columns else 0
    return form.encode(means, [bool(tensors)] * len(form.parts))
