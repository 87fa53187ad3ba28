"""Every exception that p2pnode raises on purpose, and the exit codes of its commands.

A peer's fault is a value (`p2pnode.protocols.faults`), a local error is an exception, a bug fails an assertion.
"""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

EXIT_GOOD, EXIT_FAILED, EXIT_SETTINGS, EXIT_INTERRUPTED = 0, 1, 2, 130
"""Exit codes of every command: success, a failed run, invalid settings, stopped by a signal."""


class P2PNodeError(Exception):
    """Base of all errors below."""


class ConfigError(P2PNodeError):
    """A setting, file or argument is wrong. Names the key, value, reason and remedy. Exit code 2."""


class WireError(P2PNodeError):
    """A peer sent malformed bytes. The node closes the link."""


class FrameTooLarge(WireError):
    """A frame declares more bytes than the limit. The node reads none of them."""


class Malformed(WireError):
    """Bytes that decode to no message, or to one with a field out of bounds."""


class NonCanonical(WireError):
    """A second encoding of a message."""


class LinkError(P2PNodeError):
    """A link to a peer is closed or cannot be opened. The dialer tries again."""


class TrainingError(P2PNodeError):
    """A model, batch or vector is unusable. The node discards the update."""


class NonFinite(TrainingError):
    """A vector contains NaN or infinity."""


class ShapeMismatch(TrainingError):
    """A vector's length or dtype differs from the model's."""


class RunFailed(P2PNodeError):
    """A run reached its end, but lost most of its steps, or its model is of no use. Model and result are saved."""


class PeersLeft(P2PNodeError):
    """The peers finished and left before this node could finish. It halts with exit code 1, and can resume."""


class UserCodeError(P2PNodeError):
    """User code raised what Python takes for a signal, such as StopIteration or SystemExit. Names the exception and its
    line."""


class Interrupted(P2PNodeError):
    """The node stops, and gives up the step that it is computing. The last completed step is unchanged."""


class JournalError(P2PNodeError):
    """The journal of signatures is unreliable. The node halts, because it could otherwise equivocate."""


class JournalCorrupt(JournalError):
    """A complete record fails its checksum."""


class JournalMissing(JournalError):
    """A key has no journal, though every key gets one when it is made."""


class DiskError(P2PNodeError):
    """A write failed. Names the path, cause and remedy. The node halts with exit code 1, and can resume."""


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
        raise DiskError(f"{path}: {error.strerror or error}. Remedy: {remedy}, then start again") from error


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
