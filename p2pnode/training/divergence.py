"""Notices a local step that leaves NaN or infinity in the weights, without making the host wait for a GPU."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from p2pnode.training.devices import is_gpu
from p2pnode.training.parameters.flat_model import require_finite


class DivergenceWatch:
    """Checks a model's flat vector after each local step, and raises `NonFinite` before the steps' result is used.

    On the CPU the error comes at once. A GPU keeps the verdict in its own memory, and the host reads it at the end of
    the steps. Until then, zeros replace the values that are not finite: a further pass on them could fail an assertion
    in a kernel, as in `BCELoss`, after which CUDA is unusable for the whole process.

    Args:
        vector: the model's live (d,) float32 vector.
    """

    def __init__(self, vector: Tensor) -> None:
        self._vector = vector
        self._verdict: Tensor | None = None
        """This is 0 if the steps on a GPU were all finite, and otherwise NaN. It is None if there were none."""

    @contextmanager
    def steps(self, t: int) -> Iterator[None]:
        """Surrounds local steps of round t. If one of them diverged, `NonFinite` replaces any later error."""
        try:
            yield
        finally:
            verdict, self._verdict = self._verdict, None
            if verdict is not None:
                require_finite(verdict, t)

    def check(self, t: int) -> None:
        """Checks the vector after a step of round t. The call must be inside `steps`."""
        if not is_gpu(self._vector.device):
            require_finite(self._vector, t)
            return
        # NaN and infinity survive every sum, and 0 times either is NaN. Weights whose sum overflows have diverged too.
        verdict = self._vector.sum() * 0
        self._verdict = verdict if self._verdict is None else self._verdict + verdict
        self._vector.nan_to_num_(0, 0, 0)
