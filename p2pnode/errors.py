"""Defines the exceptions that p2pnode raises on purpose, and the exit codes of its commands.

The code distinguishes three kinds of failure. A peer's fault is a value (see `p2pnode.protocols.faults`). A local error
is an exception. A bug fails an assertion.
"""

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

EXIT_GOOD, EXIT_FAILED, EXIT_SETTINGS, EXIT_INTERRUPTED = 0, 1, 2, 130
"""Every command exits with 0 on success, 1 after a failed run, 2 for invalid settings, and 130 if a signal stops it."""


def with_remedy(text: str, remedy: str) -> str:
    """Returns an error message for people to read: the cause `text`, followed by the remedy unless that is empty."""
    return f"{text}. Remedy: {remedy}" if remedy else text


def in_lines(problems: Sequence[tuple[str, str]]) -> tuple[str, str]:
    """Returns the text and the remedy of an error whose message has a line for each (text, remedy) of `problems`.

    The remedy is that of the last problem, and the text is all that comes before it, as in `p2pnode.findings.Refusal`.
    """
    *earlier, (text, remedy) = problems or [("", "")]
    return "\n".join([*(with_remedy(*problem) for problem in earlier), text]), remedy


class P2PNodeError(Exception):
    """The base class of p2pnode's errors, which carry a cause, a stable code and a remedy.

    A program should read these fields, because the wording of a message may change.

    Attributes:
        text: the cause of the error, without a full stop.
        code: the name of the kind of error, such as `genesis.unknown-key`. It stays the same in later releases. An
            error that is raised without a code has the code of its class.
        remedy: what the user can do about the error. It is empty if the user can do nothing.
    """

    code = "command.failed"

    def __init__(self, text: object = "", *details: object, code: str = "", remedy: str = "") -> None:
        super().__init__(with_remedy(str(text), remedy) if remedy else text, *details)
        self.text, self.code, self.remedy = str(text), code or self.code, remedy

    def reworded(self, text: str, remedy: str | None = None) -> Self:
        """Returns a new error of the same class and code with another text, and with another remedy if one is given.

        A caller uses this to add what only it knows, such as the file in which the error was found.
        """
        # The constructor is bypassed, because those of subclasses take other arguments.
        other = type(self).__new__(type(self))
        vars(other).update(vars(self))
        P2PNodeError.__init__(other, text, code=self.code, remedy=self.remedy if remedy is None else remedy)
        return other


class ConfigError(P2PNodeError):
    """A setting, file or argument that the user gave is wrong, so the command ends with exit code 2.

    The message names the key, its value, the reason and the remedy.
    """

    code = "command.refused"


class WireError(P2PNodeError):
    """A peer sent bytes that violate the wire format. The node closes the link to that peer."""

    code = "wire.invalid"


class FrameTooLarge(WireError):
    """A peer announced a frame of more bytes than the limit allows. The node reads none of these bytes."""

    code = "wire.frame-too-large"


class Malformed(WireError):
    """The given bytes decode to no message, or to a message with a field of a wrong type or out of bounds."""

    code = "wire.malformed"


class NonCanonical(WireError):
    """The given bytes decode to a message, but they are not that message's only allowed encoding."""

    code = "wire.non-canonical"


class LinkError(P2PNodeError):
    """A link to a peer is closed or cannot be opened. The node tries to connect again."""

    code = "link.failed"


class TrainingError(P2PNodeError):
    """A model, batch or vector cannot be used in training. The node discards the affected update."""

    code = "training.failed"


class NonFinite(TrainingError):
    """A vector contains NaN or infinity."""

    code = "training.non-finite"


class ShapeMismatch(TrainingError):
    """A vector has another length or dtype than the model requires."""

    code = "training.shape-mismatch"


class RunFailed(P2PNodeError):
    """A run reached its end, but it lost most of its steps, or its model is of no use.

    The model and the result are saved all the same.
    """

    code = "run.failed"


class PeersLeft(P2PNodeError):
    """The peers finished and left before this node could finish.

    The node halts with exit code 1, and can resume later.
    """

    code = "run.peers-left"


class CalledBack(P2PNodeError):
    """The home has returned to an earlier run of its set, because the peers are there.

    This ends a script. `p2pnode run` goes on with that run, and does not count it as a failure.
    """

    code = "run.called-back"


class UserCodeError(P2PNodeError):
    """The user's code raised an exception that Python uses for control flow, such as StopIteration or SystemExit.

    The message names that exception, and the line that raised it.
    """

    code = "user-code.raised"


class Interrupted(P2PNodeError):
    """The node is stopping, so it abandons the step that it is computing. The last completed step stays unchanged."""

    code = "run.interrupted"


class JournalError(P2PNodeError):
    """The journal, the file that records what the node has signed, is unreliable.

    The node halts, because it could otherwise equivocate, that is, sign two conflicting statements.
    """

    code = "journal.unreliable"


class JournalCorrupt(JournalError):
    """A completely written record in the node's journal of signatures does not match its checksum."""

    code = "journal.corrupt"


class JournalMissing(JournalError):
    """The journal of signatures that belongs to a key is missing.

    Every key gets one when it is made, so it was lost.
    """

    code = "journal.missing"


class DiskError(P2PNodeError):
    """A write to the disk or a read from it failed. The node halts with exit code 1, and can resume later.

    The message names the path, the cause and the remedy.
    """

    code = "disk.failed"


_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

_REMEDIES = {
    **dict.fromkeys(_FULL, "make room for this user on its disk"),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.EPERM), "let this user write there"),
    **dict.fromkeys((errno.ENOENT, errno.ENOTDIR, errno.EISDIR), "name a file in a folder that exists"),
}


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Turns any OSError in the block into a DiskError that names `path`, the cause, and a remedy for that cause."""
    try:
        yield
    except OSError as error:
        remedy = _REMEDIES.get(error.errno or 0, "check the disk and this user's limits")
        raise DiskError(f"{path}: {error.strerror or error}", remedy=f"{remedy}, then start again") from error


@contextmanager
def full_disk_errors() -> Iterator[None]:
    """Turns an OSError in the block into a DiskError if it means a full disk, a full quota or a file that is too large.

    This covers every write in the block, also by a library or to a scratch file. Other errors pass unchanged.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _FULL:
            raise
        with disk_errors(Path(str(error.filename or "a file"))):
            raise


@contextmanager
def plain_interrupts() -> Iterator[None]:
    """Raises KeyboardInterrupt again if a library in the block has wrapped the user's Ctrl-C in an error of its own.

    All other errors pass unchanged.
    """
    try:
        yield
    except Exception as error:
        link: BaseException | None = error
        # The chain of causes can be a circle, as after `raise error from error`.
        seen = set[int]()
        while link is not None and id(link) not in seen:
            seen.add(id(link))
            # pydantic drops the original exception, and keeps only its name in the message.
            if isinstance(link, KeyboardInterrupt) or "`: KeyboardInterrupt" in str(link):
                raise KeyboardInterrupt from None
            link = link.__cause__
        raise
