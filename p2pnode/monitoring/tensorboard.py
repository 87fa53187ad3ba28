"""Writes a node's loss, accuracy and seconds by phase for TensorBoard, with its own library (extra `tensorboard`)."""

from importlib.util import find_spec
from pathlib import Path

from p2pnode.errors import ConfigError, disk_errors
from p2pnode.outputs.status import StatusJson


def require_tensorboard() -> None:
    """Check that the library is installed.

    Raises:
        ConfigError: if it is not.
    """
    if find_spec("tensorboard") is None:
        raise ConfigError(
            "--tensorboard: the library is not installed",
            remedy="pip install 'p2pnode[tensorboard]'",
            code="tensorboard.not-installed",
        )


class Scalars:
    """Writes the scalars of one node to `folder/name`.

    Raises:
        ConfigError: if the library is not installed.
        DiskError: if the folder cannot be written.
    """

    def __init__(self, folder: Path, name: str) -> None:
        require_tensorboard()
        from torch.utils.tensorboard import SummaryWriter  # slow to load, and optional

        self._folder = folder / name
        with disk_errors(self._folder):
            self._writer = SummaryWriter(str(self._folder))
        self._written: tuple[int, float | None, float | None] = -1, None, None

    def note(self, status: StatusJson) -> None:
        """Write a status, if the node has taken a step or evaluated its model since the last one.

        Raises:
            DiskError: if the disk is full.
        """
        point = status["step"], status["accuracy"], status["loss"]
        if point[0] < self._written[0] or point == self._written:
            return
        self._written = point
        scalars = {"test/accuracy": status["accuracy"], "test/loss": status["loss"]}
        scalars |= {f"seconds/{phase}": seconds for phase, seconds in status["phases"].items()}
        with disk_errors(self._folder):
            for tag, value in scalars.items():
                if value is not None:
                    self._writer.add_scalar(tag, value, status["step"])
            self._writer.flush()

    def close(self) -> None:
        with disk_errors(self._folder):
            self._writer.close()
