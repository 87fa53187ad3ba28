"""A seeded search ends tasks, scripts and callbacks in every way. All readers must agree with what has happened.

One home takes many endings in a row, in an order that the seed draws, so each start also meets the record of an
earlier one. The log is deleted before the readers are asked. A power cut kills all of the site's processes at once.
`P2PNODE_ALL_ENDINGS=1` lets each nightly test take all endings, which needs about a quarter of an hour.
"""

import json
import os
import random
import shutil
import signal
import sys
import time
from itertools import product
from pathlib import Path

import pytest

from p2pnode.config.site.home import Home
from p2pnode.monitoring.client import query_node
from p2pnode.node.endings.final_state import FinalState
from tests.loopback import PATIENCE_S, free_ports
from tests.quotations import assert_quoted

pytestmark = pytest.mark.long

ENDINGS = "exception", "exit 0", "exit 3", "SIGTERM", "SIGINT", "SIGKILL", "power cut"
CAUSES = {"exception": "no such image", "exit 0": "SystemExit", "exit 3": "3", "SIGKILL": "SIGKILL"}

BY_LIGHTNING = {"SIGTERM": ("stopped", "stopped", ""), "SIGINT": ("failed", "failed", "exit code 1")}
"""Lightning turns these signals into the exit codes 0 and 1. `p2pnode run` does not get them, unlike a Ctrl-C."""


class Site:
    """A network of one, whose program trains in one way. `p2pnode run` starts a script that is `supervised`."""

    def __init__(self, folder, start, call, way, recipe, supervised):
        self.folder, self.start, self.call, self.way, self.supervised = folder, start, call, way, supervised
        self.home, self.script = Home(folder / "net/a"), ("--", sys.executable, "program.py", way)
        shutil.copy(Path(__file__).with_name("ending_program.py"), folder / "program.py")
        self.plan()
        self.has_ended_well = False
        code = ("--task=program.py:task",) if way in ("task", "fit") else self.script
        address = f"--address=a=127.0.0.1:{free_ports(1)[0]}"
        start("init", "net", address, f"--recipe={recipe}", "--local-steps=2", *code).ends()

    def plan(self, **plan):
        (self.folder / "plan.json").write_text(json.dumps(plan))

    def run(self, moment=None, ending=None):
        self.plan(moment=moment, ending=ending, supervised=self.supervised)
        if self.supervised or self.way == "task":
            command = self.start("run", "net/a", *(self.script if self.supervised else ()))
        else:
            command = self.start(self.way, module="program", environment={**os.environ, "P2PNODE_HOME": "net/a"})
        deadline = time.monotonic() + PATIENCE_S
        while (command.code is None or self.home.lock_owner_pid()) and time.monotonic() < deadline:
            time.sleep(0.02)
        self.plan()
        self.home.log.unlink(missing_ok=True)
        return command

    def said(self, name, *words):
        return " ".join("".join(self.call(name, self.home.path, *words)[1:]).replace("│", " ").split())

    def disagreements(self, state, script, cause):
        """Returns the readers that do not tell this state of the run and of its script, or omit the cause."""
        run = json.loads(self.call("runs", self.home.path, "--json")[1])["runs"][0]
        wrong = [] if (run["state"], run["script_state"]) == (state, script) else [("runs", run)]
        readers = [("status",), ("status", "--probe=live"), ("top", "--once", "--every=0.1"), ("doctor",), ("runs",)]
        for words in readers + [("report",)] * (state != "finished"):
            text = self.said(*words).replace(str(self.folder), "")
            is_alarming = any(word in text for word in ("has failed", "an error", "process has died"))
            if cause not in text or (is_alarming and not cause):
                wrong.append((words, text))
        return wrong

    def expected(self, moment, ending, before):
        """Returns the state of the run, that of its script, and a part of the cause."""
        if (self.way, moment) == ("lightning", "in") and ending in BY_LIGHTNING:
            return BY_LIGHTNING[ending]
        in_node = self.way in ("task", "fit") and moment == "in"  # The node's thread takes any exit for a fault.
        script = {"SIGTERM": "stopped", "SIGINT": "stopped", "power cut": "died"}.get(ending, "failed")
        if ending == "exit 0" and not in_node:
            script = "stopped" if moment == "in" else "finished"
        cause = "exit code 1" if ending == "exception" and moment != "in" and self.supervised else CAUSES.get(ending)
        seen = script if self.supervised else None
        if moment == "after":
            self.has_ended_well |= seen == "finished"
            return "finished", seen, cause if seen == "failed" and not self.has_ended_well else ""
        if (moment, ending, self.supervised) == ("before", "exit 0", True):
            return before  # It has done nothing.
        if moment == "before" and not self.supervised and self.way != "task":
            return before  # No code of p2pnode has run.
        if ending == "power cut" or (ending == "SIGKILL" and not self.supervised):
            return "died", seen, "died without a word"
        if (self.way, moment) == ("task", "before") and script != "stopped":
            return before[0], None, cause  # The node refuses a task that does not load.
        if script == "failed":
            return "failed", seen, cause
        return "stopped", seen, ""

    def stay(self):
        """Returns the status and the readiness of the node that a container would start."""
        node = self.start("run", "net/a", "--stay", *(() if self.way == "task" else self.script))
        node.wait_for("node stays")
        found = query_node(self.home, "/status?headlines", PATIENCE_S), query_node(self.home, "/readyz", PATIENCE_S)
        node.kill(signal.SIGTERM)
        return found


def search(site, seed, count):
    draw, early = random.Random(seed), list(product(("before", "in"), ENDINGS))
    plans = draw.sample(early, min(2 * count, len(early))) + [("after", one) for one in draw.sample(ENDINGS, count)]
    wrong, state = [], None
    for moment, ending in [("in", "exception"), *plans]:
        command, state = site.run(moment, ending), site.expected(moment, ending, state)
        if found := site.disagreements(*state):
            wrong.append((moment, ending, state, found[:2], command.err[-300:]))
    assert not wrong, "\n\n".join(map(str, wrong))
    assert site.run().code == 0
    script = "finished" if site.supervised else None
    assert site.disagreements("finished", script, "") == []
    site.plan(moment="before", ending="SIGKILL")  # A restart that ran the user's code would not come to stay.
    status, ready = site.stay()
    assert (status["run_state"], status["script_state"], ready["ready"]) == ("finished", script, True)
    assert [one["kind"] for one in status["headlines"]] == ["finished"]


@pytest.fixture
def site(tmp_path, forks, call, warm, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with forks.within(tmp_path) as start:
        yield lambda *kind: Site(tmp_path, start, call, *kind)


def test_readers_agree_with_the_endings_of_a_script(site):
    search(site("attach", "consensus", True), 0, 4)


WAYS = [("task", False), *product(("fit", "attach"), (False, True)), ("lightning", True), ("transformers", True)]


@pytest.mark.nightly
@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
@pytest.mark.parametrize(("way", "supervised"), WAYS)
def test_readers_agree_with_drawn_endings(site, way, supervised, recipe):
    count = len(ENDINGS) if os.environ.get("P2PNODE_ALL_ENDINGS") else 1
    search(site(way, recipe, supervised), f"{way} {supervised} {recipe}", count)


def test_script_that_fails_before_its_first_run_has_begun_is_reported(site):
    (one := site("attach", "trimmed", True)).run("before", "exit 3")
    assert all("exit code 3" in one.said(name) for name in ("runs", "status", "doctor", "report"))


@pytest.mark.parametrize("ending", ["exception", "power cut", "exit 0 when stopped"])
def test_restart_runs_a_script_until_it_has_saved_its_results_and_never_again(site, tmp_path, ending):
    (one := site("attach", "trimmed", True)).run("after", ending)
    saved = tmp_path / "saved.txt"
    one.run("before", "exit 0")
    if ending == "exception":
        said = one.said("status").replace(" ".join(one.script[1:]), "python train.py")
        assert_quoted("docs/reference/runs.md", "exit code", said)
    assert not saved.exists()
    one.stay()
    first = saved.read_text()
    one.run("before", ending)  # The owner repeats it on purpose, and that breaks off.
    assert one.stay()[1]["ready"]
    assert saved.read_text() == first
    one.run()
    assert saved.read_text() != first


@pytest.mark.parametrize("way", ["attach", "fit"])
def test_script_that_only_lends_its_model_saves_nothing(site, tmp_path, way):
    (one := site(way, "consensus", True)).run()
    (tmp_path / "saved.txt").unlink()
    final = FinalState.load(one.home)
    final.model_copy(update={"network": "0" * 64}).save(one.home)
    assert one.stay()[1]["ready"]
    assert (FinalState.load(one.home), (tmp_path / "saved.txt").exists()) == (final, False)


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_node_that_stays_runs_the_script_again_only_for_more_steps(site, tmp_path, is_of_earlier_release):
    (one := site("attach", "consensus", True)).run()
    first = (saved := tmp_path / "saved.txt").read_text()
    if is_of_earlier_release:
        shutil.rmtree(one.home.states)
        one.home.final_state.unlink()
    node = one.start("run", "net/a", "--stay", *one.script)
    node.wait_for("node stays")
    assert saved.read_text() == first
    one.start("members", "propose", "net/a", "--steps=+2").ends()
    node.wait_for(r"(?s)(node stays.*){2}")
    assert (saved.read_text() != first, query_node(one.home, "/status", PATIENCE_S)["step"]) == (True, 62)


def test_main_run_of_a_set_gets_its_results_after_a_power_cut(tmp_path, forks, warm):
    script = "--", sys.executable, "program.py", "attach"
    shutil.copy(Path(__file__).with_name("ending_program.py"), tmp_path / "program.py")
    shutil.copytree(tmp_path, peer := tmp_path / "peer")
    for folder in (tmp_path, peer):
        (folder / "plan.json").write_text("{}")
    addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)]
    with forks.within(tmp_path) as start, forks.within(peer) as start_peer:
        start("init", "net", *addresses, "--leave-one-out", "--local-steps=60", *script).ends()
        (tmp_path / "plan.json").write_text(json.dumps({"moment": "after", "ending": "power cut", "supervised": True}))
        other = start_peer("run", "../net/b", *script)
        start("run", "net/a", *script).ends(-signal.SIGKILL)
        (tmp_path / "plan.json").write_text("{}")
        settings = Home(tmp_path / "net/a").config
        settings.write_text(f"shutdown_grace_s = 0.1\n{settings.read_text()}")
        start("run", "net/a", *script).ends()
        other.ends()
    assert (tmp_path / "saved.txt").exists()
