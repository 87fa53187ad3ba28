"""Draws what surrounds a real node, and checks that none of it stops the node.

A story whose code does not hang must finish with the exit code 0. In any other, the status must name the line that
hangs, and SIGTERM must end the process.
"""

import json
import os
import pty
import random
import shutil
import signal
import socket
import subprocess
import sys
import termios
import time
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.client import node_status
from p2pnode.system.forced_exit import GRACE_S
from p2pnode.testbed.testnet.provider import free_ports

PATIENCE_S = 100
P2PNODE = (sys.executable, "-m", "p2pnode")


@dataclass(frozen=True)
class Story:
    entry: str
    reader: str = "file"
    console: str = "people"
    chatter: str = ""
    trouble: str = ""
    hang: str = ""
    unbuffered: bool = False
    impatient: bool = False
    """Whether the node gives up after SIGTERM at once, which saves a test five seconds."""


def draw(seed):
    choose = random.Random(seed).choice
    entry = choose(["run", "run", "fit", "attach", "run script", "testnet"])
    troubles = ["directory", "early directory"]
    troubles += ["log is a pipe", "clients stall"] * (entry != "testnet")
    troubles += ["worker killed", "worker suspended"] * (entry in ("run", "fit", "testnet"))
    troubles += ["thread", "exit handler"] * (entry == "run")
    hang = "" if entry == "testnet" else choose(["", "", "", "", "sleeps", "spins", "compiled"])
    troubles += ["at the start"] * bool(hang)
    trouble = choose([each for each in troubles if not (hang and each.startswith("worker"))])
    return Story(
        entry,
        choose(["paused terminal", "full pipe", "full pipe that does not block", "closed pipe", "closed socket"]),
        choose(["none", "people", "json"]),
        choose(["", "prints", "warnings", "logging", "progress"]),
        trouble,
        hang,
        choose([False, True]),
    )


def play(story, folder):
    """Returns what went wrong, or an empty text."""
    home, command = _prepare(story, folder)
    variables = os.environ | {"P2PNODE_HOME": "net/a", "PYTHONUNBUFFERED": "1" * story.unbuffered}
    with ExitStack() as stack:
        output = _output(story.reader, folder, stack)
        # The end of a script waits for the reader of its own standard output, as that of any program does.
        prints = story.chatter in ("prints", "logging") or (story.entry, story.console) == ("fit", "none")
        has_results = prints and story.entry not in ("run", "testnet") and story.console != "json"
        waits = has_results and not story.hang and not story.reader.startswith(("closed", "file"))
        if story.trouble == "log is a pipe":
            os.mkfifo(home.log)
            _fill(stack.enter_context(home.log.open("r+b", buffering=0)).fileno())
        streams = {"stdin": subprocess.DEVNULL, "stdout": output.writer, "stderr": output.writer}
        node = subprocess.Popen(command, cwd=folder, env=variables, start_new_session=True, **streams)
        stack.callback(_kill_group, node)
        if story.trouble == "clients stall" and _until(lambda: home.admin.exists() or node.poll() is not None):
            _stall_clients(home, stack)
        if story.hang:
            return _stop_hanging(node, home, folder)
        result = folder / "net/summary.json" if story.entry == "testnet" else home.result
        if not _until(lambda: result.exists() or node.poll() is not None) or not result.exists():
            return f"no result; exit code {node.poll()}"
        if not _until(lambda: (waits and output.read()) or node.poll() is not None) or node.poll() is None:
            return "the run has finished, but its process does not end"
        return f"exit code {node.returncode}" if node.returncode else ""


def _prepare(story, folder):
    shutil.copy(Path(__file__).with_name("program.py"), folder)
    (folder / "story.json").write_text(json.dumps(asdict(story)))
    (folder / "elsewhere").mkdir()
    script = [sys.executable, "program.py", "fit" if story.entry == "fit" else "attach"]
    task = ["--task=program.py:task", "--recipe=consensus", "--steps=10", "--local-steps=4", "--local-batch=16"]
    if story.entry != "testnet":
        network = task if story.entry in ("run", "fit") else ["--local-steps=4", "--", *script]
        init = [*P2PNODE, "init", "net", f"--address=a=127.0.0.1:{free_ports(1)[0]}", *network]
        subprocess.run(init, cwd=folder, check=True, capture_output=True, timeout=PATIENCE_S)
    (folder / "begun").touch()
    commands = {
        "run": [*P2PNODE, "run", "net/a", *["--json"] * (story.console == "json")],
        "run script": [*P2PNODE, "run", "net/a", "--", *script],
        "testnet": [*P2PNODE, "testnet", "--out=net", "--nodes=2", "--byzantine=0", *task],
    }
    return Home(folder / "net/a"), commands.get(story.entry, script)


def _stop_hanging(node, home, folder):
    def is_named():
        try:
            return "program.py" in (node_status(home)["held_up_by"] or "")
        except P2PNodeError as error:  # A node that starts has no status yet.
            return "program.py" in error.text

    if not _until(lambda: (folder / "hangs").exists() or node.poll() is not None) or node.poll() is not None:
        return f"the node has not reached the code that hangs; exit code {node.poll()}"
    if not _until(is_named, 30):
        return "the status does not name the code that hangs"
    node.terminate()
    return "" if _until(lambda: node.poll() is not None, GRACE_S + 10) else "SIGTERM does not end the node"


@dataclass
class _Output:
    writer: int
    reader: int | None = None

    def read(self):
        """Lets the reader return, and takes what has come. It returns False, to serve in a condition."""
        if os.isatty(self.writer):
            termios.tcflow(self.writer, termios.TCOON)
        os.set_blocking(self.reader, False)
        with suppress(BlockingIOError):
            while os.read(self.reader, 2**16):
                pass
        return False


def _output(kind, folder, stack):
    if kind == "file":
        return _Output(stack.enter_context((folder / "output.txt").open("w")).fileno())
    if kind == "closed socket":
        reader, writer = (end.detach() for end in socket.socketpair())
    else:
        reader, writer = pty.openpty() if kind == "paused terminal" else os.pipe()
    stack.callback(os.close, writer)
    if kind.startswith("closed"):
        os.close(reader)
        return _Output(writer)
    stack.callback(os.close, reader)
    if kind == "paused terminal":
        termios.tcflow(writer, termios.TCOOFF)
    else:
        _fill(writer)
        os.set_blocking(writer, kind == "full pipe")
    return _Output(writer, reader)


def _fill(pipe):
    os.set_blocking(pipe, False)
    with suppress(BlockingIOError):
        while True:
            os.write(pipe, b"\n" * 4096)


def _stall_clients(home, stack):
    """Opens connections that send half a request, bad bytes, or many requests whose answers they never read."""
    requests = [b"GET /sta", b"\x00\x01 nonsense\r\n\r\n", b"GET /plotly.js HTTP/1.1\r\nHost: localhost\r\n\r\n" * 3]
    with suppress(OSError, ValueError, P2PNodeError):  # the run may have ended already
        address = split_address(home.admin.read_text().strip())
        for request in requests * 40:
            stack.enter_context(socket.create_connection(address, 5)).sendall(request)


def _until(condition, seconds=PATIENCE_S):
    deadline = time.monotonic() + seconds
    while not (met := condition()) and time.monotonic() < deadline:
        time.sleep(0.05)
    return met


def _kill_group(node):
    with suppress(ProcessLookupError):
        os.killpg(node.pid, signal.SIGKILL)
    node.wait()
