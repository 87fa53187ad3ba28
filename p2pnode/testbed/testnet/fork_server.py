"""Forks nodes from one process that loaded torch and the data, so that they share that memory.

A node in a container is a fork too, of the command that runs the container. Outside Linux, system libraries may not
survive a fork. There the server loads nothing, and each node is a new interpreter.

Run as `python -m p2pnode.testbed.testnet.fork_server`. It reads orders from standard input and writes reports to
standard output, as JSON lines. When standard input ends, it stops and reports every node.
"""

import ctypes
import gc
import json
import math
import os
import select
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn, NotRequired, TypedDict, final

from p2pnode.errors import EXIT_FAILED, EXIT_SETTINGS, ConfigError, P2PNodeError
from p2pnode.system import last_collection
from p2pnode.system.user_text import prepare_streams
from p2pnode.testbed.testnet.features import FEATURES

if TYPE_CHECKING:
    from p2pnode.testbed.testnet.provider import StartOrder
    from p2pnode.training.tasks.task import Task

STOP_S = 120.0
"""A node ends its gradient and saves its state after SIGTERM; after this time it gets SIGKILL."""

_STOP_AGAIN_S = 1.0
"""A container misses a signal that comes before its node handles any. So the commands that stop it are repeated."""

_SIGNALLED = 128
"""A command that a signal ended exits with this and the signal's number."""

_PR_SET_PDEATHSIG = 1  # prctl(2)

_SHARES_MEMORY = sys.platform == "linux"


class Split(TypedDict):
    """The arguments of `Task.part` that all nodes have in common."""

    nodes: int
    seed: int
    alpha: float | None


class TaskToLoad(TypedDict):
    """The task's name, the place of its code if it is the user's own, the folder of its files, and how to split it."""

    task: str
    source: str | None
    data_dir: str | None
    split: NotRequired[Split]


@final
class LoadOrder(TypedDict):
    """Orders the server to load torch and a task. The server answers with a `LoadReport`."""

    load: TaskToLoad


class TaskRefusal(TypedDict):
    """The fields of the error that the testnet raises if the task cannot be loaded."""

    text: str
    code: str
    remedy: str


class LoadReport(TypedDict, total=False):
    """Says whether the task was loaded."""

    loaded: bool
    refused: TaskRefusal
    gpus: list[str]
    """The names of the machine's GPUs. A server that loads nothing does not know them."""
    samples: list[int]
    """The number of training samples of each node, if the order has a `split` and the server has loaded the task."""
    libraries: list[str]
    """The installed modules that the task uses. Only the server reads this key and `shared`, from its own fork."""
    shared: bool
    """Whether the nodes may share the task's data."""


class NodeReport(TypedDict):
    """Says that a node's process has started with this `pid`, or has ended with this `exit` code."""

    name: str
    pid: NotRequired[int]
    exit: NotRequired[int]


def main() -> None:
    """Serve orders until standard input ends."""
    # The only other threads are the idle ones of OpenBLAS and of Arrow's allocator, and both prepare for a fork.
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning, __name__)
    nodes: dict[int, StartOrder] = {}
    wake_read, wake_write = os.pipe()
    os.set_blocking(wake_write, False)
    signal.set_wakeup_fd(wake_write)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    unread = b""
    while True:
        ready, _, _ = select.select([0, wake_read], [], [])
        if wake_read in ready:
            os.read(wake_read, 512)
            _report_ended(nodes)
        if 0 in ready:
            data = os.read(0, 65536)
            if not data:
                break
            *orders, unread = (unread + data).split(b"\n")
            # Nodes that are ordered together begin together. Otherwise the first would take the cores from this server,
            # and dial the last in vain.
            gate = os.pipe()
            for order in orders:
                _handle_command(json.loads(order), nodes, gate)
            for end in gate:
                os.close(end)
    _stop(nodes)


def _handle_command(order: LoadOrder | StartOrder, nodes: dict[int, StartOrder], gate: tuple[int, int]) -> None:
    """Loads a task, or forks a node, which begins once this process has closed the pipe `gate`."""
    if "load" in order:
        if _SHARES_MEMORY:
            with redirect_stdout(sys.stderr):  # The task may print, and standard output is for reports.
                _load(order["load"])
        else:
            _report(LoadReport(loaded=True))
        return
    if not _SHARES_MEMORY and order.get("command") is None:
        order["command"] = [sys.executable, "-m", "p2pnode.testbed.testnet.fork_server", json.dumps(order)]
    pid = os.fork()
    if pid == 0:
        _become_node(order, gate)
    nodes[pid] = order
    _report(NodeReport(name=order["name"], pid=pid))


def _load(order: TaskToLoad) -> None:
    """Load torch, and the task if all its samples are tensors in memory, for all nodes to share. Report the GPUs.

    Nodes must not share what other data sets hold: open files have one position for all, and databases, locks, threads
    and the use of GPUs do not survive a fork. So a process of its own builds the task first, and tells its kind.
    """
    import torch

    torch.set_num_threads(1)  # a thread pool does not survive a fork
    from p2pnode.config.data_schema import TABLE_TASK
    from p2pnode.node.runtime import process  # noqa: F401
    from p2pnode.testbed.attacks import byzantine_node  # noqa: F401
    from p2pnode.testbed.testnet import netns  # noqa: F401
    from p2pnode.testbed.testnet.placement import present_gpus
    from p2pnode.training.tasks.registry import TASKS

    for name in FEATURES:
        import_module(name)
    built_in = order["source"] is None and order["task"] in TASKS
    if order["source"] is None and order["task"] == TABLE_TASK:  # each node reads its own; Arrow loads pandas
        found: LoadReport = {"loaded": True, "libraries": ["p2pnode.sitedata.tables.task", "pandas"]}
    else:
        found = _try_task(order) if built_in else _in_a_fork(lambda: _try_task(order))
    # The user's code may ask whether a GPU is available, which spoils later forks. Asking for torch's kind does not.
    built_for_gpus = torch.accelerator.current_accelerator() is not None
    if built_for_gpus and not built_in:
        found |= {"libraries": [], "shared": False}
    found["gpus"] = _in_a_fork(lambda: {"gpus": list(present_gpus())}).get("gpus", []) if built_for_gpus else []
    for name in found.pop("libraries", []):
        with suppress(Exception):
            import_module(name)
    if found.pop("shared", False):
        _build(order)
    gc.collect()
    gc.freeze()  # a collection writes to every object, and each node would copy the shared pages
    last_collection.allow_freezing()
    _report(found)


def _try_task(order: TaskToLoad) -> LoadReport:
    """The report, the installed libraries in use, and whether nodes may share the task."""
    import torch

    from p2pnode.extensions.user_code import describe_error, user_code_errors
    from p2pnode.training.datasets.partition import Stream, seed_sequence
    from p2pnode.training.datasets.randomness import seeded
    from p2pnode.training.optimizers.own_optimiser import OwnOptimiser
    from p2pnode.training.parameters.flat_model import FlatModel

    try:
        with user_code_errors():
            task = _build(order)
            counted: LoadReport = {"samples": _count(task, order["split"])} if "split" in order else {}
            with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):  # unlike any node
                for samples in (task.train, task.test):
                    samples.take(torch.arange(1, device="cpu"))
                if task.optimiser is not None:
                    OwnOptimiser(task.optimiser, FlatModel(task.model(seed=0), torch.device("cpu")), steps=2)
    except P2PNodeError as error:
        return _refusal(error.text, error.code, error.remedy)
    except Exception as error:  # of the user's code
        traceback.print_exc()
        name = order["source"] or order["task"]
        return _refusal(f"task {name}: it fails: {describe_error(error)}", "task.code-failed", "fix it")
    folders = sysconfig.get_path("purelib"), sysconfig.get_path("platlib")
    files = {name: getattr(module, "__file__", None) or "" for name, module in sys.modules.items()}
    libraries = [name for name, file in files.items() if file.startswith(folders)]
    shared = not (task.train.draws or task.test.draws)
    return {"loaded": True, "libraries": libraries, "shared": shared, **counted}


def count_samples(order: TaskToLoad) -> list[int]:
    """Returns each node's number of training samples, where no server loads the task. It is empty if that fails."""
    try:
        with redirect_stdout(sys.stderr):  # The task may print, and standard output is for the summary.
            return _count(_build(order), order["split"])
    except Exception:  # torch or the data may be in the containers only, and the nodes report all other errors
        return []


def _count(task: Task, split: Split) -> list[int]:
    return [len(task.part(node, **split)) for node in range(split["nodes"])]


def _refusal(text: str, code: str, remedy: str) -> LoadReport:
    return {"refused": {"text": text, "code": code, "remedy": remedy}}


def _build(order: TaskToLoad) -> Task:
    from p2pnode.training.tasks.user_task import load_task

    return load_task(order["source"] or order["task"], Path(order["data_dir"]) if order["data_dir"] else None)


def _in_a_fork(work: Callable[[], LoadReport]) -> LoadReport:
    """The outcome of some work in a process of its own."""
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            _become_child()
            os.dup2(2, 1)  # standard output is for reports
            with _own_temporary_files(), os.fdopen(write, "w", encoding="utf-8") as pipe:
                json.dump(work(), pipe)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(write)
    with os.fdopen(read, encoding="utf-8") as pipe:
        answer = pipe.read()
    os.waitpid(pid, 0)
    if not answer:
        return _refusal("task: its code ended the process", "task.code-ended-process", "see its error above")
    found: LoadReport = json.loads(answer)
    return found


def _become_node(order: StartOrder, gate: tuple[int, int]) -> NoReturn:
    code = 1
    try:
        _become_child()
        os.close(gate[1])
        os.read(gate[0], 1)
        os.close(gate[0])
        output = os.open(Path(order["home"]) / "output.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        for fd, target in ((os.open(os.devnull, os.O_RDONLY), 0), (output, 1), (output, 2)):
            os.dup2(fd, target)
        prepare_streams()
        if "variables" in order:
            _prepare_script(order)
        if order.get("command") is not None:
            os.execvp(order["command"][0], order["command"])
        with _own_temporary_files():
            code = _run_node(order)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def _prepare_script(order: StartOrder) -> None:
    os.environ.update(order["variables"])
    os.setpgid(0, 0)  # see `_signal`
    if order.get("namespace") is not None:
        from p2pnode.testbed.testnet import netns

        netns.enter(order["namespace"])


def _signal(pid: int, number: int) -> None:
    """Signal a node; or a script's whole group, since a shell does not pass signals on."""
    try:
        os.killpg(pid, number)
    except OSError:
        os.kill(pid, number)


def _run_node(order: StartOrder) -> int:
    from p2pnode.config.site.home import Home
    from p2pnode.node.runtime.process import run_node
    from p2pnode.testbed.attacks.byzantine_node import byzantine
    from p2pnode.testbed.testnet import netns

    if order.get("namespace") is not None:
        netns.enter(order["namespace"])
    home, attacks, folder = Home(Path(order["home"])), order["attacks"], order.get("tensorboard")
    try:
        attack = byzantine(home, attacks, order["liars"]) if attacks else None
        return run_node(home, attack, tensorboard=Path(folder) if folder is not None else None, ends_process=True)
    except P2PNodeError as error:
        print(error, file=sys.stderr)
        return EXIT_SETTINGS if isinstance(error, ConfigError) else EXIT_FAILED


@contextmanager
def _own_temporary_files() -> Iterator[None]:
    """Remove inside's temporary files at the end, which a process that ends by `os._exit` would leave."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        tempfile.tempdir = os.environ["TMPDIR"] = folder
        yield


def _become_child() -> None:
    """Drop the fork server's signal handlers. If it is killed, the kernel kills this process too (Linux only)."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _report_ended(nodes: dict[int, StartOrder]) -> None:
    while nodes:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        code = os.waitstatus_to_exitcode(status)
        _report(NodeReport(name=nodes.pop(pid)["name"], exit=code if code <= _SIGNALLED else _SIGNALLED - code))


def _stop(nodes: dict[int, StartOrder]) -> None:
    """Stop every node, paused ones too."""
    deadline = time.monotonic() + STOP_S
    for pid, order in nodes.items():
        if "stop" not in order:
            _signal(pid, signal.SIGTERM)
            _signal(pid, signal.SIGCONT)
    while nodes and time.monotonic() < deadline:
        for command in [command for order in nodes.values() for command in order.get("stop", ())]:
            with suppress(OSError, subprocess.TimeoutExpired):  # it also fails if the node has just ended
                subprocess.run(command, capture_output=True, timeout=max(0, deadline - time.monotonic()), check=False)
        _await_ends(nodes, _STOP_AGAIN_S)
    for pid in nodes:
        _signal(pid, signal.SIGKILL)
    _await_ends(nodes, math.inf)


def _await_ends(nodes: dict[int, StartOrder], limit_s: float) -> None:
    deadline = time.monotonic() + limit_s
    while nodes and time.monotonic() < deadline:
        _report_ended(nodes)
        time.sleep(0.02)


def _report(report: LoadReport | NodeReport) -> None:
    try:
        os.write(1, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:  # nobody reads the reports any more
        return


if __name__ == "__main__":
    if len(sys.argv) > 1:
        sys.exit(_run_node(json.loads(sys.argv[1])))
    main()
