"""Makes torch compute float32 operations in true float32, as the bounds of private training assume.

By default, torch lets cuDNN round the inputs of convolutions to TensorFloat-32, which keeps 10 of the 23 bits. Many
scripts allow the same for matrices, or even bfloat16. A clipped gradient could then be longer than its bound, and the
sum of such gradients is itself a product of matrices.

Torch has two sets of switches for this. The older set has `allow_tf32` and `set_float32_matmul_precision`. The newer
one has `fp32_precision` for each backend and operation. Reading an older switch fails if a newer one
contradicts it, so both sets are changed, and both are restored. All of them hold for the whole process.

Torch 2.13 starts cuDNN's newer switches in a state that no call can restore: they follow their backend if it has a
value, and otherwise allow TensorFloat-32. They cannot stay in it, since `torch.backends.cudnn.flags` in a model would
then fail to read the older switch. So each is restored to the state that does what it did under the present choices.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from threading import Lock

import torch

_BACKENDS = (("generic", "all"), ("cuda", "all"), ("mkldnn", "all"))
_OPERATIONS = tuple((backend, name) for backend in ("cuda", "mkldnn") for name in ("matmul", "conv", "rnn"))


class _Switches:
    """Turns the switches off for the first thread that enters, and restores them when the last one leaves."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._inside = 0
        self._restore = ExitStack()

    def enter(self) -> None:
        with self._lock:
            if not self._inside:
                self._restore = _turn_off()
            self._inside += 1

    def leave(self) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside:
                self._restore.close()


_SWITCHES = _Switches()


@contextmanager
def true_float32() -> Iterator[None]:
    """Forbids TensorFloat-32 and bfloat16 for operations on float32 in the block, and then restores the switches."""
    _SWITCHES.enter()
    try:
        yield
    finally:
        _SWITCHES.leave()


def _turn_off() -> ExitStack:
    """Turns all switches off, and returns the calls that restore them."""
    with ExitStack() as restore:
        _clear_newer_switches(restore)
        restore.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision("highest")
        restore.callback(torch._C._set_cudnn_allow_tf32, _cudnn_allows_tf32())
        torch._C._set_cudnn_allow_tf32(False)
        if torch._C._get_onednn_allow_tf32():  # This is None unless torch was built for Intel's GPUs.
            restore.callback(torch._C._set_onednn_allow_tf32, True)
            torch._C._set_onednn_allow_tf32(False)
        return restore.pop_all()


def _clear_newer_switches(restore: ExitStack) -> None:
    """Sets each `fp32_precision` to "none", and adds the calls that restore them."""
    read, write = torch._C._get_fp32_precision_getter, torch._C._set_fp32_precision_setter
    chosen: dict[str, str] = {}
    # A switch that is "none" reports the value of its backend. So each is read after its backend was cleared.
    for backend, name in _BACKENDS:
        chosen[backend] = read(backend, name)
        restore.callback(write, backend, name, chosen[backend])
        write(backend, name, "none")
    for backend, name in _OPERATIONS:
        own = read(backend, name)
        if own == "tf32" and {chosen["generic"], chosen[backend]} != {"none"}:
            # Only a switch in its initial state reports "tf32", and yet follows its backend.
            write(backend, "all", "ieee")
            own = "none" if read(backend, name) == "ieee" else own
            write(backend, "all", "none")
        restore.callback(write, backend, name, own)
        write(backend, name, "none")


def _cudnn_allows_tf32() -> bool:
    """Returns cuDNN's older switch. The newer ones must be cleared, so that torch refuses to tell only if it is on."""
    try:
        return torch._C._get_cudnn_allow_tf32()
    except RuntimeError:
        return True
