"""Every exception that p2pnode raises on purpose, and the exit codes of its commands.

A peer's fault is a value (`p2pnode.protocols.faults`), a local error is an exception, a bug fails an assertion.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

EXIT_GOOD, EXIT_FAILED, EXIT_SETTINGS, EXIT_INTERRUPTED = 0, 1, 2, 130
"""Exit codes of every command: success, a failed run, invalid settings, stopped by a signal."""


def with_remedy(text: str, remedy: str) -> str:
    """Return the message that people read: the cause, and then the remedy if there is one."""
    return f"{text}. Remedy: {remedy}" if remedy else text


class P2PNodeError(Exception):
    """The base of all errors below. A program reads its fields, since the wording of a message may change.

    Attributes:
        text: the cause, without a full stop.
        code: names the kind of error, such as `genesis.unknown-key`. It stays the same in later releases. An error
            that is raised without a code has the code of its class.
        remedy: what the user can do about the error. It is empty if the user can do nothing.
    """

    code = "command.failed"

    def __init__(self, text: object = "", *details: object, code: str = "", remedy: str = "") -> None:
        super().__init__(with_remedy(str(text), remedy) if remedy else text, *details)
        self.text, self.code, self.remedy = str(text), code or self.code, remedy

    def reworded(self, text: str, remedy: str | None = None) -> Self:
        """Return an error of the same class and code with another text, and with another remedy if one is given.

        A caller uses this to add what only it knows, such as the file in which the error was found.
        """
        other = type(self).__new__(type(self))  # subclasses take other arguments
        vars(other).update(vars(self))
        P2PNodeError.__init__(other, text, code=self.code, remedy=self.remedy if remedy is None else remedy)
        return other


class ConfigError(P2PNodeError):
    """A setting, file or argument is wrong. Names the key, value, reason and remedy. Exit code 2."""

    code = "command.refused"


class WireError(P2PNodeError):
    """A peer sent malformed bytes. The node closes the link."""

    code = "wire.invalid"


class FrameTooLarge(WireError):
    """A frame declares more bytes than the limit. The node reads none of them."""

    code = "wire.frame-too-large"


class Malformed(WireError):
    """Bytes that decode to no message, or to one with a field out of bounds."""

    code = "wire.malformed"


class NonCanonical(WireError):
    """A second encoding of a message."""

    code = "wire.non-canonical"


class LinkError(P2PNodeError):
    """A link to a peer is closed or cannot be opened. The dialer tries again."""

    code = "link.failed"


class TrainingError(P2PNodeError):
    """A model, batch or vector is unusable. The node discards the update."""

    code = "training.failed"


class NonFinite(TrainingError):
    """A vector contains NaN or infinity."""

    code = "training.non-finite"


class ShapeMismatch(TrainingError):
    """A vector's length or dtype differs from the model's."""

    code = "training.shape-mismatch"


class RunFailed(P2PNodeError):
    """A run reached its end, but lost most of its steps, or its model is of no use. Model and result are saved."""

    code = "run.failed"


class PeersLeft(P2PNodeError):
    """The peers finished and left before this node could finish. It halts with exit code 1, and can resume."""

    code = "run.peers-left"


class UserCodeError(P2PNodeError):
    """User code raised what Python takes for a signal, such as StopIteration or SystemExit. Names the exception and its
    line."""

    code = "user-code.raised"


class Interrupted(P2PNodeError):
    """The node stops, and gives up the step that it is computing. The last completed step is unchanged."""

    code = "run.interrupted"


class JournalError(P2PNodeError):
    """The journal of signatures is unreliable. The node halts, because it could otherwise equivocate."""

    code = "journal.unreliable"


class JournalCorrupt(JournalError):
    """A complete record fails its checksum."""

    code = "journal.corrupt"


class JournalMissing(JournalError):
    """A key has no journal, though every key gets one when it is made."""

    code = "journal.missing"


class DiskError(P2PNodeError):
    """A write failed. Names the path, cause and remedy. The node halts with exit code 1, and can resume."""

    code = "disk.failed"


_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

_REMEDIES = {
    **dict.fromkeys(_FULL, "make room for this user on its disk"),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.EPERM), "let this user write there"),
    **dict.fromkeys((errno.ENOENT, errno.ENOTDIR, errno.EISDIR), "name a file in a folder that exists"),
}


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Raise DiskError, with path and remedy, for any OSError in the block."""
    try:
        yield
    except OSError as error:
        remedy = _REMEDIES.get(error.errno or 0, "check the disk and this user's limits")
        raise DiskError(f"{path}: {error.strerror or error}", remedy=f"{remedy}, then start again") from error


@contextmanager
def full_disk_errors() -> Iterator[None]:
    """Raise DiskError if any write in the block meets a full disk, also one of a library or to a scratch file."""
    try:
        yield
    except OSError as error:
        if error.errno not in _FULL:
            raise
        with disk_errors(Path(str(error.filename or "a file"))):
            raise


@contextmanager
def plain_interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt for an error that a library made of one. pydantic keeps only its name, in the message."""
    try:
        yield
    except Exception as error:
        link: BaseException | None = error
        seen = set[int]()  # `raise error from error` makes a circle
        while link is not None and id(link) not in seen:
            seen.add(id(link))
            if isinstance(link, KeyboardInterrupt) or "`: KeyboardInterrupt" in str(link):
                raise KeyboardInterrupt from None
            link = link.__cause__
        raise
