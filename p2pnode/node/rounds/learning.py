"""A learner's part in the rounds of `consensus`. Real and simulated nodes both run this code."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector, digest_of, digest_of_parts
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite, ShapeMismatch
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.scores.best import BEST_MODEL
from p2pnode.node.rounds.scores.scoreboard import Scoreboard
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import CLOSING, OPENING, TRAINING, Plan
from p2pnode.protocols.rounds.transfers.retention import log_room
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.cold_vectors import Allocate, in_memory
from p2pnode.training.extra_round import ExtraRound
from p2pnode.training.learner import Learner
from p2pnode.training.trainer import Trainer
from p2pnode.updates.common_model import Contribution
from p2pnode.updates.payload import Claim

if TYPE_CHECKING:
    from p2pnode.node.rounds.masked.updates import MaskedUpdates
    from p2pnode.training.gradient_weighting.weighting import Weighting

OUTER_MOMENTUM, BOUND, ROUND, GRADIENT_SIZES = "outer_momentum", "bound", "round", "gradient_sizes"
RESULTS = {OPENING: "opening", CLOSING: "closing"}
"""Names in a checkpoint, beside `model` and the learner's own. `ROUND` is the next round's kind, and the network."""

COPIED = ("model", OUTER_MOMENTUM, BEST_MODEL)
"""The large tensors of a checkpoint that `restore` only copies, so they may be mapped."""


def default_log_bytes(parameters: int, state_bytes: int, own_bytes: int, *, trainer: bool) -> int:
    """The `log_room` of a node. The optimizer of a `trainer` makes its state only later, so Adam's is assumed."""
    model_bytes = 4 * parameters
    return log_room(model_bytes, state_bytes, max(own_bytes, 2 * model_bytes) if trainer else own_bytes)


class LearningReplica:
    """The `Replica` of a learner. The common state is θ, the outer momentum, and the opening and closing results.

    Beside the learner's memory it needs three vectors: θ, the momentum, and the residual of error feedback. A restart
    loses the residual, which is the rounding error of one update. Masks have no error feedback, and keep no residual.

    Args:
        network, first_step: the network's hash, and the step with which it begins.
        opening, closing: the node's part in the rounds before and after training; None if there is no such round.
        scores: adds the sites' scores of the common model to the rounds; None has none.
        masked: masks the node's updates for secure aggregation; None sends them in the clear.
        weighting: weighs the node's updates by gradient sizes, which then follow each update in its payload.
        left_out: the member that has no effect on the model, whatever it sends; None if all members count.
        abstains: whether this node is that member, and so sends no update.
        local_steps: this node's own limit, if it takes fewer than the recipe.
        log_bytes: as in `Plan`; by default its `default_log_bytes`.
        store: makes a checkpoint durable. Its arrays are valid during the call only.
        discarded: receives the step and the reason if the local steps gave no finite update. The node then abstains.
        allocate: makes the residual.

    Attributes:
        contributions: of the members that counted in the last training round.
        steps_taken: local steps in the node's last update.
    """

    def __init__(
        self,
        learner: Learner,
        recipe: Recipe,
        training: Training,
        f: int,
        network: bytes = b"",
        first_step: int = 0,
        *,
        opening: ExtraRound | None = None,
        closing: ExtraRound | None = None,
        scores: Scoreboard | None = None,
        masked: "MaskedUpdates | None" = None,
        weighting: "Weighting | None" = None,
        left_out: PeerId | None = None,
        abstains: bool = False,
        local_steps: int | None = None,
        log_bytes: int | None = None,
        store: Callable[[Checkpoint], None] = lambda _: None,
        discarded: Callable[[int, str], None] = lambda _step, _why: None,
        allocate: Allocate = in_memory,
    ) -> None:
        self.learner = learner
        self.model = first_model(learner.vector.numpy(), recipe, training, f)
        self.masked = masked
        self._shares_noise = masked is not None and masked.shares_noise
        assert self._shares_noise == (learner.private is not None and learner.private.budget.is_shared)
        self._format = self.masked or self.model.format
        self.weighting = weighting
        if weighting is not None:
            assert masked is None, "under masks, no size may leave a site"
            assert learner.private is None, "the noise does not cover the sizes"
            learner.weigh_by(weighting)
        self._sizes = slice(self._format.nbytes, self._format.nbytes + (weighting.format.nbytes if weighting else 0))
        """The place of the gradient sizes in a payload of a training round."""
        assert left_out is None or masked is None, "a masked update cannot be taken out of the sum"
        self._left_out, self.abstains = left_out, abstains
        self.contributions: dict[PeerId, Contribution] = {}
        self.steps_taken = 0
        self._residual = allocate(learner.length if self.masked is None else 0)
        self._weighted = training.average_samples is not None
        self._f, self._network = f, network
        self._fixed_steps = local_steps or recipe.local_steps
        self._store, self._discarded = store, discarded
        self._scores = scores
        pooling = CLOSING if scores is None or scores.pooling is None else scores.pooling
        self._parts = {kind: part for kind, part in ((OPENING, opening), (pooling, closing)) if part is not None}
        self._results = {kind: np.zeros(part.result_length, np.uint8) for kind, part in self._parts.items()}
        lengths = {TRAINING: self._sizes.stop} | {kind: part.length for kind, part in self._parts.items()}
        self._trailers = {} if scores is None else scores.trailers
        lengths |= {kind: lengths.get(kind, 0) + length for kind, length in self._trailers.items()}
        state_bytes = sum(array.nbytes for array in self.state())
        own_bytes = sum(tensor.nbytes for tensor in learner.local_state().values())
        self.is_all_common = not own_bytes
        if log_bytes is None:
            log_bytes = default_log_bytes(learner.length, state_bytes, own_bytes, trainer=not learner.scripted)
        patience = recipe.patience_s, recipe.patience_max_s
        self.plan = Plan(first_step, training.steps, lengths, state_bytes, *patience, log_bytes)
        self.plan = self.plan if self.masked is None else self.masked.planned(self.plan)
        self.position = self.saved = Slot(0, min(lengths))
        self._unsaved = True

    @property
    def _local_steps(self) -> int:
        """Of this round. A training loop sets its own pace."""
        return getattr(self.learner, "local_steps", self._fixed_steps)

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return slot.exchange != TRAINING or self._format.is_valid(self._body(slot, update))

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        assert slot == self.position
        update = np.empty(self.plan.update_bytes[slot.exchange], np.uint8) if out is None else out
        if self._scores is not None:
            self._scores.examine(slot, self.model.vector)
        self._make_body(slot, hurry, self._body(slot, update))
        if self.weighting is not None and slot.exchange == TRAINING:
            self.weighting.state_sizes(self.sizes_in(update), trained=self.steps_taken > 0)
        if self._scores is not None:
            trailer = self._scores.trailer(slot, trained=self.steps_taken > 0)
            update.data[len(update) - self.trailer_bytes(slot) :] = trailer
        return update

    def _body(self, slot: Slot, update: Payload) -> Payload:
        """A payload without the gradient sizes and the scores that follow its content."""
        return update[: self._sizes.start if slot.exchange == TRAINING else len(update) - self.trailer_bytes(slot)]

    def sizes_in(self, update: Payload) -> Payload:
        """A view of the gradient sizes in a whole payload of a training round. It is empty without `weighting`."""
        return update[self._sizes]

    def _make_body(self, slot: Slot, hurry: Callable[[], bool], body: Payload) -> None:
        if slot.exchange != TRAINING:
            body.data[:] = self._parts[slot.exchange].propose() if slot.exchange in self._parts else b""
            return
        update = self._residual if self.masked is None else in_memory(self.learner.length)
        try:
            steps = self._train(slot.step, hurry, update) if self._trains else 0
        except NonFinite as error:
            steps = 0
            self._discarded(slot.step, str(error))
        if self.abstains and steps:
            steps = 0
            self._forget_residual()
        self.steps_taken = steps
        claim = Claim(steps, (self.learner.samples or 0) if self._weighted else 0)
        if self.masked is not None:
            self.masked.take(slot.step, update, claim, body)
        elif steps:
            self.model.format.take(update, claim, body)
        else:
            body.fill(0)
        scratch.touched(update)

    def _train(self, step: int, hurry: Callable[[], bool], into: Vector) -> int:
        """Add the node's update to a vector. Returns the number of local steps."""
        base, residual = torch.from_numpy(self.model.vector), torch.from_numpy(into)
        if not self._shares_noise:
            return self.learner.add_update(step, base, residual, lambda done: done >= self._local_steps or hurry())
        assert isinstance(self.learner, Trainer), "a loop has no privacy"
        residual.add_(self.learner.descent(step, base))
        return 1

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> None:
        assert slot == self.position
        self._unsaved = False  # after a failure here, the state is of no round, and must not replace the checkpoint
        kind, must_save, only_noise = slot.exchange, False, self._shares_noise and self._idles
        if self._scores is not None and (length := self._trailers.get(kind)):
            trailers = {member: update[-length:].tobytes() for member, update in updates.items()}
            must_save = self._scores.apply(slot, trailers, self.model.vector)
        updates = self.effective(slot, updates)
        if self.weighting is not None and kind == TRAINING:
            claims = {member: self.model.format.claim(update) for member, update in updates.items()}
            stated = {member: self.sizes_in(update) for member, update in updates.items()}
            self.weighting.receive(stated, self._priors_of_trained(claims))
        updates = {member: self._body(slot, update) for member, update in updates.items()}
        if kind == TRAINING and self.masked is not None:
            self.contributions = {} if only_noise else self.masked.advance(slot.step, self.model)
        elif kind == TRAINING:
            self.contributions = self.model.advance(slot.step, updates)
        elif kind in self._parts:
            result = self._parts[kind].combine([updates[member].tobytes() for member in sorted(updates)], self._f)
            self._results[kind][:] = np.frombuffer(result, np.uint8)
        # Before the learner's code runs: if that fails, the last checkpoint must still name the right round.
        self.position, self._unsaved = self.plan.after(slot), True
        if kind == TRAINING:
            self.learner.adopt(torch.from_numpy(self.model.vector))
        elif kind in self._parts:
            self._parts[kind].apply(self._results[kind].tobytes())
        elif self._scores is not None:
            self._scores.closed(slot)
        if must_save:
            self.save()

    def effective(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> Mapping[PeerId, Payload]:
        """The payloads of a round from which the common state follows. They have no byte of a member that is left out.

        In a training round that member counts as an honest one that abstains, also if the round lacks its payload. So
        the rule still gets 2f+1 inputs, of which most are honest, although only n−f−1 other members may have sent any.
        """
        if self._left_out is None:
            return updates
        others = {member: update for member, update in updates.items() if member != self._left_out}
        if slot.exchange != TRAINING:
            return others
        return others | {self._left_out: np.zeros(self.plan.update_bytes[TRAINING], np.uint8)}

    def _priors_of_trained(self, claims: Mapping[PeerId, Claim]) -> dict[PeerId, float]:
        """The weight in a plain mean of each member that has trained, and whose update the round aggregates."""
        members = self.model.counted(claims)
        prior = self.model.prior([claims[one] for one in members]).tolist() if members else []
        return {member: weight for member, weight in zip(members, prior, strict=True) if claims[member].steps}

    @property
    def _idles(self) -> bool:
        """Whether the scores have stopped the training. A few empty rounds pass until the network ends."""
        return self._scores is not None and self._scores.stop_at is not None

    @property
    def _trains(self) -> bool:
        """Whether the learner takes local steps. If the node abstains, only a script and personal layers need them."""
        return not self._idles and (not self.abstains or self.learner.scripted or self.learner.personal is not None)

    def _forget_residual(self) -> None:
        for piece in scratch.pieces(self._residual):
            piece.fill(0)

    def trailer_bytes(self, slot: Slot) -> int:
        """Of scores, at the end of this round's payloads."""
        return self._trailers.get(slot.exchange, 0)

    def state(self) -> Sequence[NDArray[Any]]:
        return list(self._common().values())

    def adopt(self, slot: Slot, state: Payload) -> None:
        assert len(state) == self.plan.state_bytes
        self._unsaved = False  # as in `apply`
        for array in self.state():
            scratch.copy(state[: array.nbytes], array.view(np.uint8))
            state = state[array.nbytes :]
        self.position, self._unsaved = slot, True
        self._forget_residual()
        if self.weighting is not None:
            self.weighting.forget()
        self.learner.adopt(torch.from_numpy(self.model.vector))
        self._apply_results()

    def save(self) -> None:
        if not self._unsaved:
            return
        own = {name: tensor.numpy() for name, tensor in self.learner.local_state().items()}
        own[ROUND] = np.frombuffer(bytes([self.position.exchange]) + self._network, np.uint8)
        own |= {} if self._scores is None else self._scores.own_state()
        if self.weighting is not None and len(sizes := self.weighting.state()):
            own[GRADIENT_SIZES] = sizes
        self._store(Checkpoint(self.position.step, own | self._common()))
        self.saved, self._unsaved = self.position, False

    def restore(self, checkpoint: Checkpoint) -> None:
        """Continue a new replica from a checkpoint of this network, or of one that it continues.

        Raises:
            ShapeMismatch: if it is another model's.
        """
        tensors = dict(checkpoint.tensors)
        next_round = tensors.pop(ROUND).tobytes()
        if next_round[1:] == self._network:
            self.position, self._unsaved = Slot(checkpoint.step, next_round[0]), False
        elif checkpoint.step:
            self.position = self.plan.at(checkpoint.step)
        self.saved = self.position
        if self._scores is not None:
            self._scores.restore(tensors, same_network=next_round[1:] == self._network)
        sizes = tensors.pop(GRADIENT_SIZES, None)
        if sizes is not None and self.weighting is not None and next_round[1:] == self._network:
            self.weighting.restore(sizes)
        if (model := tensors["model"]).shape != self.model.vector.shape:
            raise ShapeMismatch(f"the checkpoint has {model.size} parameters, the model {self.learner.length}")
        for name, array in self._common().items():
            scratch.copy(tensors.pop(name), array)
        tensors["model"] = self.model.vector
        self.learner.restore({name: torch.from_numpy(array) for name, array in tensors.items()})
        for kind, result in self._results.items():
            if not self._is_over(kind):
                result.fill(0)  # a previous network's, which not every member has
        self._apply_results()

    def model_digest(self) -> Digest:
        named = [
            digest_of_parts([array.view(np.uint8)]) for name, array in self._common().items() if name != OUTER_MOMENTUM
        ]
        return digest_of(np.frombuffer(b"".join(named), np.uint8))

    def _common(self) -> dict[str, NDArray[Any]]:
        arrays: dict[str, NDArray[Any]] = {"model": self.model.vector, OUTER_MOMENTUM: self.model.momentum}
        arrays |= {} if self.masked is None else {BOUND: self.masked.bound.view(np.uint8)}
        arrays |= {RESULTS[min(kind, CLOSING)]: result for kind, result in self._results.items()}
        arrays |= {} if self._scores is None else self._scores.common()
        return {name: array for name, array in arrays.items() if len(array)}

    def _is_over(self, kind: int) -> bool:
        return self.position.exchange > kind

    def _apply_results(self) -> None:
        if self._scores is not None:
            self._scores.resume(self.position)
        for kind, part in self._parts.items():
            if self._is_over(kind):
                part.apply(self._results[kind].tobytes())
