"""Reads a passphrase from a file, the environment or the terminal. A command line would show it to all local users."""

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

VARIABLE = "P2PNODE_PASSPHRASE"
"""The passphrase of a sealed key, for a node without a passphrase file and without a terminal."""

_BYTES_MAX = 4096


def passphrase_prompt(file: Path | None = None, *, new: bool = False) -> PassphrasePrompt:
    """A prompt that asks once, however often it is called.

    Args:
        file: contains the passphrase on one line; None for the environment or the terminal.
        new: whether to ask twice on the terminal, because a typing error would lose the key.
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
        warnings.simplefilter("error", getpass.GetPassWarning)  # the terminal would show the passphrase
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
    """Let Ctrl-C end the prompt, though a node that starts takes it for a request to stop in good order.

    The handler returns only after an answer. Without one the command ends, and `user_code_errors` must see that the
    KeyboardInterrupt is from a signal, not from the user's code.
    """
    if threading.current_thread() is not threading.main_thread():  # it receives no signals
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
