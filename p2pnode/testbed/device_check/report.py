"""Runs the checks of a GPU in another process, and collects their findings for a bug report.

A fault on a GPU may end a process, hang it, or make all its later calls fail. So after a check that did not complete, a
new process runs the remaining ones. This module does not load torch, whose import may be what fails.
"""

import getpass
import logging
import multiprocessing
import os
import platform
import re
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory

import p2pnode
from p2pnode.errors import P2PNodeError
from p2pnode.findings import Finding
from p2pnode.testbed.device_check import REPORT_IT

CHECK_S = 180.0
"""A check counts as hung after this many seconds. The first one also waits for the GPU's libraries to load."""

_MESSAGE_MAX = 400
"""The report shows at most this many characters of an error's message."""

_PATH = re.compile(r"(?<![\w)\]])~?/[^\s'\"]+(?: [^\s'\"/]+/[^\s'\"]*)*")
"""It matches an absolute path, also if a folder's name has a blank."""


@dataclass(frozen=True)
class Begun:
    """The checking process sends this before each check.

    Args:
        number: counts the checks from 1. While the process looks for the GPU, it is 0.
        of: is the number of all checks.
        code, about: are those of the check's finding.
    """

    number: int
    of: int
    code: str
    about: str = ""


_SEARCH = Begun(0, 0, "device")


def examine_device(names: str, show: Callable[[Begun], None] = lambda _: None) -> list[Finding]:
    """Returns findings that describe this machine, and one for each check of the GPU.

    They contain no host name, user name or path.

    Args:
        names: a value of `device` in `node.toml`.
        show: is called when a check begins.
    """
    findings = [
        Finding("versions", "good", f"p2pnode {p2pnode.__version__}, Python {platform.python_version()}"),
        Finding("system", "good", anonymous(_system())),
    ]
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        done = 0
        while (failed := _in_a_process(names, done, Path(folder), findings, show)) and done < failed.number < failed.of:
            done = failed.number
    return findings


def _system() -> str:
    if sys.platform == "darwin":
        return f"macOS {platform.mac_ver()[0]} on {platform.machine()}"
    return f"{platform.system()} {platform.release()} on {platform.machine()}, {' '.join(platform.libc_ver())}"


def _in_a_process(
    names: str, done: int, folder: Path, findings: list[Finding], show: Callable[[Begun], None]
) -> Begun | None:
    """Runs the checks after the first `done` ones, and adds their findings. Returns the check that did not complete."""
    # Outside Linux, system libraries may not survive a fork.
    context = multiprocessing.get_context("fork") if sys.platform == "linux" else multiprocessing.get_context("spawn")
    messages, sender = context.Pipe(duplex=False)
    process = context.Process(target=_check, args=(names, done, folder, sender))
    process.start()
    sender.close()
    current = _SEARCH
    try:
        while messages.poll(CHECK_S):
            message = messages.recv()
            if message is None:
                return None
            if isinstance(message, Begun):
                show(current := message)
            elif isinstance(message, Finding):
                findings.append(message)
            else:
                cause = message
                break
        else:
            cause = f"it did not end within {CHECK_S:g} s"
    except EOFError:
        process.join()
        code = process.exitcode or 0
        cause = f"it ended the process with {f'signal {-code}' if code < 0 else f'exit code {code}'}"
    finally:
        process.kill()
        process.join()
        messages.close()
    findings.append(Finding(current.code, "bad", anonymous(cause)[:_MESSAGE_MAX], REPORT_IT, current.about))
    return current


def _check(names: str, done: int, folder: Path, messages: Connection) -> None:
    """Sends each `Begun` and `Finding`, and then None. After an exception, it sends the cause as a text and ends."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The command ends this process.
    os.dup2(2, 1)  # Standard output is for the report.
    logging.getLogger("p2pnode").disabled = True  # The nodes' advice on these tiny runs concerns nobody.
    try:
        from p2pnode.testbed.device_check.machine import find_gpus

        devices, found = find_gpus(names)
        for finding in () if done else found:
            messages.send(replace(finding, text=anonymous(finding.text)) if finding.verdict == "bad" else finding)
        if devices:
            from p2pnode.testbed.device_check.checks import checks_of

            checks = checks_of(devices, folder)
            for number, check in enumerate(checks[done:], start=done + 1):
                messages.send(Begun(number, len(checks), check.code, check.about))
                messages.send(Finding(check.code, *check.run(), about=check.about))
        messages.send(None)
    except Exception as error:
        messages.send(_cause(error))


def _cause(error: Exception) -> str:
    """Returns an error's kind, the last line of p2pnode that it passed, and the first paragraph of its message."""
    package = Path(p2pnode.__file__).parent
    frames = traceback.extract_tb(error.__traceback__)
    last = [frame for frame in frames if Path(frame.filename).is_relative_to(package)][-1]
    text = error.text if isinstance(error, P2PNodeError) else str(error)
    message = " ".join(text.strip().partition("\n\n")[0].split())
    return f"{type(error).__name__} at {Path(last.filename).name}:{last.lineno}: {message}".rstrip(".: ")


def anonymous(text: str) -> str:
    """Returns the text without paths, and without the names of this machine and its user."""
    host = socket.gethostname()
    names = {host: "HOST", host.partition(".")[0]: "HOST"}
    with suppress(OSError, KeyError):  # The user of a container may have no name.
        names[getpass.getuser()] = "USER"
    text = _PATH.sub("PATH", text)
    for name in filter(None, names):
        text = re.sub(rf"(?<![A-Za-z0-9]){re.escape(name)}(?![A-Za-z0-9])", names[name], text)
    return text
