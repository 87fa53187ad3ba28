"""What a node needs of whatever trains its model: the built-in `Trainer`, or the user's own loop."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

from torch import Tensor, nn

from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.overlap import Overlap

if TYPE_CHECKING:
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums
    from p2pnode.training.gradient_weighting.weighting import SizeReader


class ScriptEntry(Protocol):
    """The words of a script's entry point that the node's own remedies need; see `p2pnode.loop.entry_points`."""

    @property
    def name(self) -> str: ...

    @property
    def network(self) -> str: ...

    @property
    def count_steps(self) -> str: ...

    @property
    def score(self) -> str: ...


class Learner(Protocol):
    """Holds a model θ, and trains it for one round at a time.

    The node's worker makes the calls, one after another. Vectors are (d,) float32 on the CPU, and hold the exchanged
    parameters. A learner keeps no vector that it is given, with two exceptions. With `overlap`, the node changes its θ
    only just before an `adopt`. After `release`, it does so only after `add_update` or `recall`.
    """

    scripted: bool
    """Whether the user's script takes the steps. The script then owns the optimizer, the batches and the evaluation."""

    before_gradient: Callable[[], None]
    """Set by the node, and called once for each local step. It raises `Interrupted` to give up the round."""

    computing: AbstractContextManager[None]
    """Set by the node. The learner is inside it while it takes local steps, in any thread."""

    @property
    def entry(self) -> ScriptEntry | None:
        """How the script has joined the network; None if the learner is not `scripted`."""

    @property
    def module(self) -> nn.Module:
        """The live model. It is at θ from `adopt` until the next round begins."""

    @property
    def length(self) -> int:
        """d, the number of exchanged parameters."""

    @property
    def exchanged(self) -> Sequence[nn.Parameter]:
        """The parameters that make up θ."""

    @property
    def personal(self) -> str | None:
        """The name of the part of the model that stays at this node, if any."""

    @property
    def own_tensors(self) -> Mapping[str, Sequence[Tensor]]:
        """The model's other tensors that training changes. `local_state` has each group flat, under its name."""

    @property
    def norm_layers(self) -> Sequence[nn.Module]:
        """The layers of `statistics`, in their order."""

    @property
    def samples(self) -> int | None:
        """The number of this node's training samples; None if unknown."""

    @property
    def private(self) -> PrivateSums | None:
        """The privacy budget and its draws; None without privacy."""

    @property
    def batch_loss(self) -> float | None:
        """The loss of the last batch; None if unknown or private."""

    @property
    def vector(self) -> Tensor:
        """A copy of θ. Valid at the start, and from `adopt` until the next round begins."""

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = ...) -> int:
        """Take round t's local steps from θ to θ', and add θ' − θ to a vector. `adopt` must follow.

        The update is not weighted by samples. After `weigh_by`, it is weighed by the gradient sizes.

        It blocks while the user's loop takes these steps. Only the built-in trainer can repeat them.

        Args:
            base: θ, as last given to `adopt`; unchanged. So the learner needs no copy of it.
            into: changed in place; for example the residual of error feedback.
            enough: called between local steps with the number taken, in any thread. True ends the round early.

        Returns:
            The local steps taken. 0 if the user's loop has ended: the node then has no update of its own.

        Raises:
            NonFinite: if θ' has NaN or infinity; `into` is unchanged.
        """

    def weigh_by(self, weighting: SizeReader) -> None:
        """From now on, give each round's gradient sizes to `weighting`, and weigh the update by its factors."""

    def overlap(self, overlap: Overlap | None) -> None:
        """Take the next round's first steps between `add_update` and `adopt`, in another thread.

        None ends that, and includes a `recall`.
        """

    def release(self, t: int, base: Tensor) -> None:
        """Let a script begin round t before `add_update` asks for it. `base` is θ, as just given to `adopt`.

        Until `add_update` or `recall`, the node calls only `evaluate` and `local_state`, which answer as before.
        """

    def recall(self) -> None:
        """End a `release` without an update, and return to θ. It does nothing at other times.

        The steps since then still count if the next `add_update` is for the same round and the same θ.
        """

    def adopt(self, vector: Tensor) -> None:
        """θ ← vector: the outcome of a round, or a fetched model. The optimizer keeps its state.

        Raises:
            ShapeMismatch: if the vector has another shape or dtype; θ is unchanged.
        """

    def statistics(self) -> Tensor:
        """The running statistics of this node's data, as `normalisation.running_statistics` lays them out."""

    def adopt_statistics(self, statistics: Tensor) -> None:
        """Take the members' common running statistics. They hold until the next `adopt`."""

    def evaluate(self, limit: int | None = None, abort: Callable[[], bool] = ...) -> Evaluation | None:
        """The quality of θ on `limit` test samples; None if the learner has no test data."""

    def local_state(self) -> dict[str, Tensor]:
        """What a checkpoint needs beside θ, as of the last `adopt`, on the CPU. Valid until the next call."""

    def restore(self, state: dict[str, Tensor]) -> None:
        """Return to a `local_state()`, with θ under the name `model`.

        Raises:
            ShapeMismatch: if it is another model's; nothing changes.
        """
