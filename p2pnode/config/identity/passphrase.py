"""This module reads the passphrase of a key from a file, an environment variable or the terminal.

No command takes the passphrase as an argument, because all users of a machine can see a command line.
"""

import getpass
import os
import signal
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

from p2pnode.config.identity.keys import PassphrasePrompt
from p2pnode.errors import ConfigError
from p2pnode.system.access import require_access

VARIABLE = "P2PNODE_PASSPHRASE"
"""This environment variable can hold the passphrase of an encrypted key, for a node that has no passphrase file and no
terminal.
"""

_BYTES_MAX = 4096
"""A passphrase file may have at most this many bytes."""


def passphrase_prompt(file: Path | None = None, *, new: bool = False) -> PassphrasePrompt:
    """Return a function that gets the key's passphrase at its first call, and returns the same one at later calls.

    Args:
        file: a file that holds the passphrase on one line. If it is None, the passphrase comes from the environment
            variable `P2PNODE_PASSPHRASE`, or else from the terminal.
        new: whether the user chooses a new passphrase. The terminal then asks twice, because a typing error would make
            the key unusable.
    """
    return cache(partial(_ask, file, new=new))


def _ask(file: Path | None, *, new: bool) -> bytes:
    if file is not None:
        passphrase = _read(file)
    elif VARIABLE in os.environ:
        passphrase = os.environb[VARIABLE.encode()]
    else:
        passphrase = _typed("Passphrase of the key: ")
        if new and passphrase != _typed("The same again: "):
            raise ConfigError(
                "the two passphrases differ; nothing was changed",
                remedy="type the same one twice",
                code="passphrase.mismatch",
            )
    if not passphrase:
        raise ConfigError("the passphrase is empty", remedy="choose one that nobody guesses", code="passphrase.empty")
    return passphrase


def _read(file: Path) -> bytes:
    try:
        with file.open("rb") as opened:
            data = opened.read(_BYTES_MAX + 1)
    except OSError as error:
        require_access(file, code="passphrase.file-unreadable", private=True)
        raise ConfigError(
            f"passphrase file {file}: {error.strerror}",
            remedy="name one that this user can read",
            code="passphrase.file-unreadable",
        ) from error
    if len(data) > _BYTES_MAX:
        raise ConfigError(
            f"passphrase file {file}: more than {_BYTES_MAX} bytes",
            remedy="name the right file",
            code="passphrase.file-too-large",
        )
    return data.removesuffix(b"\n").removesuffix(b"\r")


def _typed(prompt: str) -> bytes:
    with warnings.catch_warnings(), _interruptible():
        # `getpass` warns if it cannot hide what is typed. The prompt must then fail, and not show the passphrase.
        warnings.simplefilter("error", getpass.GetPassWarning)
        try:
            return os.fsencode(getpass.getpass(prompt))
        except (EOFError, getpass.GetPassWarning) as error:
            raise ConfigError(
                "a passphrase is needed, but there is no terminal",
                remedy=f"set {VARIABLE}, or use --passphrase-file",
                code="passphrase.no-terminal",
            ) from error


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let Ctrl-C raise KeyboardInterrupt inside the block, so that the user can abort the prompt for a passphrase.

    A node that is starting otherwise takes Ctrl-C for a request to stop in good order. Its signal handler is restored
    only if the block ends without an exception. After an exception the command ends, and `user_code_errors` must see
    from the handler that the KeyboardInterrupt came from a signal, not from the user's code.
    """
    # Only the main thread receives signals.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
