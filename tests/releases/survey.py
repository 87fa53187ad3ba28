"""Uses a release as its manual says, and prints every key that scripts could read: `python survey.py FOLDER`.

One line is `WHERE<tab>PATH<tab>TYPE`, such as `top`, `[].links[].peer`, `str`. The survey uses only the command line
and HTTP, so it runs with each release on `PYTHONPATH`. `COMMIT.keys` holds that release's lines, except those that
depend on timing. Each command is a fork of this process, which saves the imports.
"""

import gc
import json
import os
import re
import runpy
import shutil
import signal
import socket
import sys
import time
import traceback
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from unittest.mock import patch
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from typer.main import get_command

HERE = Path(__file__).parent
PATIENCE_S = 90.0

PORTS = iter(range(9200 + os.getpid() % 7 * 100, 10_000))
"""The tests and testnets that run meanwhile take other ports."""

SLOW_IMPORTS = ("torch", "matplotlib.figure", "p2pnode.cli", "p2pnode.node.runtime.process", "p2pnode.node.process")

TOOLS = {
    "scripts/bench": ("p2pnode.bench", "benchmarks"),
    "scripts/soak": ("p2pnode.soak", "p2pnode.testbed.testnet.soak"),
}

EXPERIMENT = """name = "e"
[base]
nodes = 5
byzantine = 1
attack = "alie"
steps = 2
[grid]
seed = [1]
"""

TABLE = "x,colour,kind\n" + "".join(f"{row % 7},{'rg'[row % 2]},{'ab'[row % 7 > 3]}\n" for row in range(60))

OFFLINE = {
    **{f"list {kind}": f"list {kind}" for kind in ("rules", "attacks", "recipes", "tasks")},
    "keygen": "keygen k --name k",
    "genesis new": "genesis new k/card.json --out k/genesis.json",
    "genesis show": "genesis show k/genesis.json",
    "plan": "plan --nodes 5 --steps 10 --link 20Mbit",
    "simulate": "simulate --seeds 1 --attack equivocate",
    "experiment": "experiment e.toml --out e --workers 1",
    "report of an experiment": "report e",
    "verify-evidence": "verify-evidence ed30eb0/a/evidence/e.equivocated.evidence --genesis ed30eb0/genesis.json",
    "members propose": "members propose ed30eb0/a --steps +5",
    "members show": "members show ed30eb0/a",
    "members leave": "members leave ed30eb0/b --f 0",
    "schema": "schema t.csv --target kind",
    "verify-model": "verify-model 8ecb17f/finished/model.safetensors --genesis 8ecb17f/finished/genesis.json",
    "predict": "predict 8ecb17f/finished/model.safetensors 8ecb17f/finished/new.csv",
    "coefficients": "coefficients 8ecb17f/finished/model.safetensors",
    "runs": "runs 8ecb17f/a",
    "testnet": "testnet --nodes 5 --steps 10 --attack equivocate --out t",
    "report of a testnet": "report t",
    "predict of a Cox model": "predict 5cfcf9a7/cox/model.safetensors 5cfcf9a7/cox/new.csv",
    "coefficients of a Cox model": "coefficients 5cfcf9a7/cox/model.safetensors",
    "testnet of a set": "testnet --nodes 3 --byzantine 0 --recipe consensus --steps 2 --leave-one-out --out s",
    "runs of a set": "runs s/node0",
    "report of a set": "report s/node0",
    "export of a set": "export s/node0 s.safetensors",
    "verify-model of a set": "verify-model s.safetensors --genesis s/genesis.json",
    "estimates": "estimates ec9eb0ee/study/node0",
    "report of a study": "report ec9eb0ee/study/node0",
    "runs after a failure": "runs d84338d4/failed/a",
    "status after a failure": "status d84338d4/failed/a",
    "report after a failure": "report d84338d4/failed/a",
}

found = set()


def note(where, value, path=""):
    kind = {bool: "bool", int: "number", float: "number", type(None): "any"}.get(type(value), type(value).__name__)
    found.add(f"{where}\t{path}\t{kind}")
    if isinstance(value, dict):
        for key, inner in value.items():
            note(where, inner, f"{path}.{key}")
    elif isinstance(value, list):
        for inner in value:
            note(where, inner, f"{path}[]")


def note_text(where, text):
    """One JSON value, or one a line."""
    try:
        note(where, json.loads(text))
    except ValueError:
        for line in text.splitlines():
            with suppress(ValueError):
                value = json.loads(line)
                note(where, value, f"({value['event']})" if where.startswith("run ") else "")


@contextmanager
def started(line, where=None):
    """Runs a command with `--json`, gives its id and its output's file, and waits for its end after the block."""
    out = Path(f"{time.monotonic_ns()}.out")
    if not (pid := os.fork()):
        try:
            os.dup2(os.open(out, os.O_CREAT | os.O_WRONLY), 1)
            if line.startswith("run "):  # its JSON is its log
                os.dup2(1, 2)
            sys.argv = ["p2pnode", *line.split(), "--json"]
            runpy.run_module("p2pnode", run_name="__main__")
        except Exception:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(0)
    try:
        yield pid, out
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        os.waitpid(pid, 0)
    if where:
        note_text(where, out.read_text())


def command(line, where=None):
    with started(line, where):
        pass


def get(port, route):
    try:
        answer = build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{route}", timeout=PATIENCE_S)
    except HTTPError as refusal:
        answer = refusal
    with answer:
        return answer.status, answer.read().decode()


def wait_until(true):
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        assert not os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT), "a node ended: see the *.out files"
        with suppress(OSError):
            if true():
                return
        time.sleep(0.05)
    raise TimeoutError


def watch(state, home, port):
    for name, line in {"status": f"status {home}", "top": f"top {home} --once"}.items():
        command(line, f"{name} {state}")
    for route in ("/", "/status", "/history", "/history?since=0", "/healthz", "/readyz", "/metrics"):
        code, text = get(port, route)
        found.add(f"GET {route} {state}\t\t{code}")
        note_text(f"GET {route} {state}", text if route not in ("/", "/metrics") else "")
    for name, labels in re.findall(r"^(p2pnode_\w+)(\{.*\})? ", text, re.MULTILINE):
        labels = re.sub(r',?\b(le|version|network)="[^"]*"', "", labels)
        for label in ("", *re.findall(r'\w+="[^"]*"', labels)):
            found.add(f"GET /metrics {state}\t{name} {label}\tnumber")


def free_ports(count):
    """Ports below the kernel's own range, in which any outgoing connection could take one before its node starts."""
    return list(islice(filter(is_free, PORTS), count))


def is_free(port):
    with suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


def network(kind, recipe, options=""):
    """Watches `a` while it waits for its peers, and after its last step, while it waits for the absent `e`."""
    admin, *ports = free_ports(6)
    addresses = " ".join(f"--address {name}=127.0.0.1:{port}" for name, port in zip("abcde", ports, strict=True))
    command(f"init {kind} --recipe {recipe} --f 1 --steps 4 {addresses} {options}", f"init {kind}")
    home = Path(kind, "a")
    if not home.exists():  # the release lacks this recipe, or an option
        return
    watching = "monitoring_time_share = 1.0\nrecord = true" if find_spec("p2pnode.testbed") else "observe = 1.0"
    can_wait = find_spec("p2pnode.protocols.rounds") and find_spec("p2pnode.protocols.rounds.loading")
    without_e = "start_wait_s = 0.0\n" if can_wait else ""
    for name, port in zip("abcd", ports, strict=False):
        more = without_e + f'admin = "127.0.0.1:{admin}"\nevaluate_every = 2\n{watching}\n' * (name == "a")
        Path(kind, name, "node.toml").write_text(f'name = "{name}"\nlisten = "127.0.0.1:{port}"\n{more}')
    command(f"doctor {home} --patience 0.2", f"doctor {kind}")
    with ExitStack() as stack:
        pids = [stack.enter_context(started(f"run {home}", f"run {kind}"))]
        wait_until(lambda: json.loads(get(admin, "/status")[1])["late" if recipe == "trimmed" else "waiting"])
        # A phase appears in the status only once the node has spent time in it. The first release calls it "wire".
        wait_until(lambda: {"waiting", "wire"} & json.loads(get(admin, "/status")[1])["phases"].keys())
        watch(f"of a waiting node of {kind}", home, admin)
        pids += [stack.enter_context(started(f"run {kind}/{name}")) for name in "bcd"]
        wait_until(lambda: all(Path(kind, name, "result.json").exists() for name in "abcd"))
        watch(f"of a finished node of {kind}", home, admin)
        for pid, _ in pids:
            os.kill(pid, signal.SIGTERM)
    for name in ("result.json", "history.json"):
        note_text(f"{name} of {kind}", (home / name).read_text())
    command(f"replay {home}/recordings/0.jsonl", f"replay {kind}")
    command(f"export {home} {kind}.safetensors", f"export {kind}")
    command(f"evaluate {kind}.safetensors", f"evaluate {kind}")
    command(f"report {home}", f"report of a home of {kind}")


def founding():
    """One site joins by invitation, and approves the next experiment."""
    if not find_spec("p2pnode.node.membership") or not find_spec("p2pnode.node.membership.founding"):
        return
    first, second = (f"--address 127.0.0.1:{port}" for port in free_ports(2))
    with started(f"invite h --site g --recipe consensus --steps 2 {first}", "invite") as (_, out):
        wait_until(lambda: out.read_text().endswith("\n"))
        command(f"join {json.loads(out.read_text())['invitations']['g']} --home g --yes {second}", "join")
    with started("next propose h --steps 3", "next propose"):
        command("next approve g --yes", "next approve")


def tool_flags():
    """Of `scripts/bench` and `scripts/soak`, which run these modules."""
    for script, modules in TOOLS.items():
        module = next(name for name in modules if find_spec(name))
        sys.argv = [module, "--help"]
        with patch("typer.Typer.__call__", autospec=True) as run:
            runpy.run_module(module, run_name="__main__")
        tool = get_command(run.call_args.args[0])
        for name, one in getattr(tool, "commands", {"": tool}).items():
            found.update(f"{script} {name}\t{flag}\tflag" for option in one.params for flag in option.opts)


def main():
    os.environ["OMP_NUM_THREADS"] = "1"
    gc.disable()
    for module in SLOW_IMPORTS:
        with suppress(ImportError):
            import_module(module)
    gc.freeze()
    gc.enable()
    os.chdir(sys.argv[1])
    for release in ("ed30eb0", "8ecb17f", "5cfcf9a7", "ec9eb0ee", "d84338d4"):
        shutil.unpack_archive(HERE / f"{release}.tar.gz")
    Path("e.toml").write_text(EXPERIMENT)
    Path("t.csv").write_text(TABLE)
    for where, line in OFFLINE.items():
        command(line, where)
    note_text("summary.json", Path("t/summary.json").read_text())
    network("trimmed", "trimmed")
    network("consensus", "consensus", "--patience 0.2")
    network("masks", "consensus", "--patience 0.2 --secure-aggregation --keep-best --balance")
    founding()
    tool_flags()
    print(*sorted(found), sep="\n")


if __name__ == "__main__":
    main()
