"""Counts the steps that a node skipped or discarded, so that a run which lost most of them never reports success.

Any recipe's worker calls `begin` and `complete` for each step, and `discard` between them. The counts outlast restarts
and changes of the network. A run that loses nothing writes no file.
"""

from pathlib import Path

from pydantic import NonNegativeInt

from p2pnode.config.settings import Settings, check
from p2pnode.files import replace_file, write_all
from p2pnode.formats import WORK
from p2pnode.json_text import dump_json
from p2pnode.user_files import read_json

_BYTES_MAX = 4096


class _Saved(Settings):
    network: str
    first_step: NonNegativeInt
    next_step: NonNegativeInt
    skipped: NonNegativeInt
    discarded: NonNegativeInt
    diverged: bool


class WorkRecord:
    """The lost steps of one node.

    Args:
        path: keeps the counts.
        network: `Genesis.first_network`. Counts of another network are ignored.
        first_step: of the present network, where a joiner begins.

    Raises:
        ConfigError: if the file is damaged, or a later release wrote it.
    """

    def __init__(self, path: Path, network: bytes, first_step: int) -> None:
        self._path = path
        self._network = network.hex()
        self._first_step = self._next_step = first_step
        self._loaded = False
        self.skipped = self.discarded = 0
        self._diverged = False
        self._discarded_step = -1
        if not path.exists():
            return
        remedy = "delete it; the node then forgets which steps it lost"
        saved = check(_Saved, WORK.content(read_json(path, _BYTES_MAX, remedy, remedy), path), path)
        if saved.network == self._network:
            self._first_step, self._next_step = saved.first_step, saved.next_step
            self._loaded = True
            self.skipped, self.discarded, self._diverged = saved.skipped, saved.discarded, saved.diverged

    def resume(self, reached: int, *, trained: bool) -> None:
        """The node was in this step when it last stopped. Without a `trained` model, it may be a joiner."""
        self._next_step = max(self._next_step, reached)
        if trained and not self._loaded:
            self._first_step = 0

    @property
    def taken(self) -> int:
        """The steps that the node completed, discarded ones included."""
        return self._next_step - self._first_step - self.skipped

    def begin(self, step: int) -> None:
        """The node works on this step. It skipped all earlier ones that it has not completed."""
        if step > self._next_step:
            self.skipped += step - self._next_step
            self._next_step = step
            self._save()

    def discard(self, step: int) -> None:
        """The node's update of this step, or the aggregate, was unusable."""
        self._discarded_step = step

    def diverge(self) -> None:
        """The node's model misses steps, and its recipe cannot bring it the peers' model."""
        if not self._diverged:
            self._diverged = True
            self._save()

    def complete(self, step: int) -> None:
        """The node adopts the outcome of this step. A step that it repeats after a restart counts once."""
        self.begin(step)
        if step == self._next_step:
            self._next_step += 1
            if step == self._discarded_step:
                self.discarded += 1
                self._save()

    @property
    def failure(self) -> str | None:
        """Cause and remedy, if the run so far is no success."""
        steps = self._next_step - self._first_step
        if self._diverged:
            return (
                "this node's model missed steps, and its network exchanges only gradients, so it is not the peers' "
                "model. Remedy: take a peer's export. Networks that this release makes exchange models, too"
            )
        if 2 * (self.skipped + self.discarded) <= steps:
            return None
        remedy = (
            "lower the learning rate, check the data for NaN, and against attacks choose a robust recipe"
            if self.discarded > self.skipped
            else "keep it running beside its peers, and set --patience if it is slow. Its saved model is trained only "
            "if they took these steps: see their results"
        )
        return f"this node skipped {self.skipped} and discarded {self.discarded} of {steps} steps. Remedy: {remedy}"

    def _save(self) -> None:
        saved = _Saved(
            network=self._network,
            first_step=self._first_step,
            next_step=self._next_step,
            skipped=self.skipped,
            discarded=self.discarded,
            diverged=self._diverged,
        )
        text = dump_json({"version": WORK.version, **saved.model_dump()}) + "\n"
        replace_file(self._path, lambda fd: write_all(fd, text.encode()))
