"""Every command of the page on five machines, on three: each is a network namespace."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pnode.testbed.testnet.netns import NetnsProvider
from tests.machines import needs_hosts

pytestmark = pytest.mark.long


GUIDE = Path(__file__).parents[2] / "docs" / "reference" / "founding.md"
PATIENCE_S = 120
NAMES = "abc"


@pytest.fixture(scope="module")
def commands():
    """The commands of the tutorial, by their first two words, in order."""
    lines = re.findall(r"^    (\S.*(?:\\\n.*)*)", GUIDE.read_text(), re.MULTILINE)
    return {" ".join(line.split()[:2]): line.replace("\\\n", " ") for line in lines}


class Machine:
    """A machine with its own folder and address."""

    def __init__(self, hosts, folder, index):
        self.name = NAMES[index]
        self.folder = folder / self.name
        self.folder.mkdir()
        self._namespace, self._address = hosts.namespace(index), hosts.address(index)

    def start(self, line, *more):
        """Start a command that the tutorial shows for machine `a` at 10.0.0.1."""
        line = line.replace("10.0.0.1", self._address).replace("--name a", f"--name {self.name}")
        words = [re.sub(r"^a(?=/|$)", self.name, word) for word in shlex.split(line)]
        if words[0] == "p2pnode":
            words[:1] = [sys.executable, "-m", "p2pnode"]
        return subprocess.Popen(
            ["ip", "netns", "exec", self._namespace, *words, *more],
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, line, *more):
        process = self.start(line, *more)
        output, _ = process.communicate(timeout=PATIENCE_S)
        return process.returncode, output


def test_tutorial_has_the_commands_that_are_tested_here(commands):
    assert list(commands) == [
        "p2pnode keygen",
        "p2pnode genesis",
        "cp genesis.json",
        "p2pnode doctor",
        "p2pnode run",
        "p2pnode status",
        "p2pnode init",
    ]


@needs_hosts
def test_machines_that_follow_the_tutorial_learn(tmp_path, commands, warm):
    guide = GUIDE.read_text()
    new, show = re.findall(r"^    (p2pnode genesis .*)$", guide, re.MULTILINE)[:2]
    with NetnsProvider(len(NAMES)) as hosts, ExitStack() as running:
        machines = [Machine(hosts, tmp_path, index) for index in range(len(NAMES))]
        first = machines[0]
        (first.folder / "cards").mkdir()
        for machine in machines:
            code, output = machine.run(commands["p2pnode keygen"])
            assert code == 0, output
            card = machine.folder / machine.name / "card.json"
            assert str(card.relative_to(machine.folder)) in output
            (first.folder / "cards" / f"{machine.name}.json").write_bytes(card.read_bytes())
        cards = [f"cards/{name}.json" for name in NAMES]
        fewer = new.replace("cards/*.json", " ".join(cards)).replace("--f 1 --steps 500", "--f 0 --steps 30")
        code, output = first.run(fewer)
        assert code == 0, output
        network = re.search(r"(?m)^name +(\S+)", output)[1]
        for machine in machines:
            if machine is not first:
                (machine.folder / "genesis.json").write_bytes((first.folder / "genesis.json").read_bytes())
            assert machine.run(commands["cp genesis.json"])[0] == 0
        code, output = machines[-1].run(show)
        assert (code, network in output) == (0, True)
        code, output = machines[-1].run(commands["p2pnode doctor"], "--patience", "0.5")
        assert code == 0, output
        nodes = []
        for machine in machines:
            nodes.append(machine.start(commands["p2pnode run"]))
            running.callback(nodes[-1].kill)
        code, output = first.run(commands["p2pnode status"])
        assert code == 0 or any(
            words in output for words in ("no node runs", "does not run", "starting or stopping", "has finished")
        )
        for machine, node in zip(machines, nodes, strict=True):
            output, _ = node.communicate(timeout=PATIENCE_S)
            assert node.returncode == 0, output
            result = json.loads((machine.folder / machine.name / "result.json").read_text())
            assert result["steps"] == 30
            assert result["accuracy"] > 0.8
