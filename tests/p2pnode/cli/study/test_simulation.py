import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.own_code import modules_as_before  # noqa: F401  a fixture

pytestmark = pytest.mark.long


BROKEN = ("--recipe", "reliable", "--nodes", 4, "--byzantine", 2, "--f", 1, "--beyond-the-bound")
"""With two silent nodes of four, no broadcast is delivered."""


@pytest.fixture
def no_runs(monkeypatch):
    """Fails the test if a simulation runs."""

    def refused(*args, **kwargs):
        raise AssertionError("it must not start")

    monkeypatch.setattr("p2pnode.testbed.simulation.sweep.run_all", refused)


def test_simulation_prints_a_reproducible_json_summary(call):
    code, out, err = call("simulate", "--seeds", 5, "--recipe", "trimmed", "--nodes", 5, "--json")
    result = json.loads(out)
    assert (code, err) == (0, "")
    assert (result["recipe"], result["nodes"], result["byzantine"], result["f"]) == ("trimmed", 5, 1, 1)
    assert (result["runs"], result["violations"], result["broken"]) == (5, 0, [])
    assert result["deliveries"] > result["messages"] > 100 > result["wall_seconds"] > 0
    assert result["bytes"] > 10 * result["messages"]
    assert result["virtual_seconds"] > 100
    assert len(bytes.fromhex(result["trace_digest"])) == 16
    again = json.loads(call("simulate", "--seeds", 5, "--recipe", "trimmed", "--nodes", 5, "--json")[1])
    assert again | {"wall_seconds": 0} == result | {"wall_seconds": 0}
    other = call("simulate", "--seeds", 5, "--first-seed", 1, "--recipe", "trimmed", "--nodes", 5, "--json")[1]
    assert json.loads(other)["trace_digest"] != result["trace_digest"]


SMALL_SHARES = """
import torch, p2pnode
data = torch.linspace(-1, 1, 44).reshape(22, 2), torch.arange(22) % 2
task = p2pnode.task(torch.nn.Linear(2, 2), data, torch.nn.functional.cross_entropy, local_batch=6)
"""


@pytest.mark.usefixtures("modules_as_before")
def test_default_batch_shrinks_to_a_nodes_share_also_in_the_replay_and_a_chosen_one_is_refused(
    call, rejected, tmp_path
):
    (tmp_path / "small.py").write_text(SMALL_SHARES)
    options = "simulate", "--train", f"--task={tmp_path}/small.py:task", "--seeds=1", "--attack=silent", "--json"
    options += "--recipe=consensus", "--byzantine=2", "--f=1", "--beyond-the-bound"
    code, out, err = call(*options)
    assert "4 of the 4 nodes have fewer samples than the task's batch of 6, so each of them takes all its 5 " in err
    (broken,) = json.loads(out)["broken"]
    again = call(*shlex.split(broken["replay"])[1:], "--json")[1]
    assert (code, json.loads(again)["trace_digest"]) == (1, json.loads(out)["trace_digest"])
    assert re.search(r"--local-batch 6: node\d has only 5 .* 5 or fewer", rejected(*options, "--local-batch=6"))


def test_members_change_under_consensus(call):
    options = ("simulate", "--recipe", "consensus", "--attack", "stall", "--schedule", "random", "--seeds", 1, "--json")
    plain, changed = (json.loads(call(*options, *more)[1]) for more in ((), ("--change", "join")))
    assert (plain["violations"], changed["violations"]) == (0, 0)
    assert changed["deliveries"] > 4 * plain["deliveries"]


@pytest.mark.usefixtures("no_runs")
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--change join", "jungle-rb has no rounds"),
        ("--schedule timely", "jungle-rb has no rounds"),
        ("--parameters 1000", "jungle-rb has no rounds"),
        ("--colluders near", "adjacent"),
        ("--recipe consensus --change grow", "raise-f"),
        ("--recipe consensus --change leave", "one of join, expel, lower-f"),
        ("--recipe consensus --change all --attack twins", "twins cannot move"),
        ("--recipe consensus --change all --train", "leave out --train"),
    ],
)
def test_options_of_rounds_are_refused_where_they_cannot_work(call, options, said):
    code, _, err = call("simulate", *options.split())
    assert code == 2
    assert said in " ".join(err.split())


def test_simulation_prints_a_table(call):
    code, out, err = call("simulate", "--seeds", 3, "--recipe", "reliable")
    assert (code, err) == (0, "")
    assert "reliable: 4 nodes, 1 Byzantine, f = 1" in out
    for row in ("runs", "violations", "deliveries", "messages", "bytes", "virtual time", "trace digest"):
        assert f"│ {row} " in out
    assert "accuracy" not in out


def test_violation_is_printed_with_its_command_and_a_diagram(call):
    code, out, _ = call("simulate", *BROKEN, "--attack", "silent", "--seeds", 13)
    assert code == 1
    ended, text, err = call("simulate", *BROKEN, "--attack", "silent", "--seeds", 13, "--json")
    result = json.loads(text)
    assert (ended, err) == (1, "")
    assert result["violations"] == len(result["broken"]) == 7
    lines = out.splitlines()
    for one in result["broken"][:5]:
        place = lines.index(f"seed {one['seed']}: {one['found']}")
        assert lines[place + 1] == f"  {one['replay']}"
    assert "and 2 more" in lines
    assert f"seed {result['broken'][5]['seed']}: " not in out
    begin = lines.index("end of the run with seed 0:")
    assert lines[begin + 1].split() == ["time", "n0", "n1", "n2", "n3"]
    assert any("▶" in line and "Proposal 0/0/0 of n0" in line for line in lines[begin:])
    assert lines[-1] == result["broken"][0]["found"]


def test_show_draws_a_valid_run(call):
    code, out, _ = call(
        "simulate", "--recipe", "signed-echo", "--byzantine", 0, "--seeds", 2, "--first-seed", 3, "--show"
    )
    assert code == 0
    assert "end of the run with seed 3:" in out
    assert "◀" in out
    assert out.splitlines()[-1] == "every guarantee held"


def _loads_torch(child):
    """Whether this process is importing torch for the workers."""
    process = Path(f"/proc/{child}")
    return b"forkserver" in (process / "cmdline").read_bytes() and "libtorch" in (process / "maps").read_text()


@contextmanager
def _simulating(seeds, ctrl_c):
    """A running simulation whose workers are starting. `ctrl_c` is its initial SIGINT handler."""
    command = [sys.executable, "-m", "p2pnode", "simulate", "--recipe", "reliable", "--seeds", str(seeds), "--json"]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, ctrl_c),
    ) as ran:
        children = Path(f"/proc/{ran.pid}/task/{ran.pid}/children")
        while not any(map(_loads_torch, children.read_text().split())):
            time.sleep(0.01)
        yield ran


looks_in_proc = pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="looks for its processes in /proc")


@looks_in_proc
def test_ctrl_c_ends_a_simulation_and_its_workers_silently():
    with _simulating(100000, signal.SIG_DFL) as ran:
        os.killpg(ran.pid, signal.SIGINT)
        out, err = ran.communicate(timeout=300)
    assert (ran.returncode, out, err) == (130, b"", b"")


@looks_in_proc
def test_simulation_in_the_background_ignores_ctrl_c():
    """Shells start background jobs with SIGINT ignored; the workers must ignore it too."""
    with _simulating(40, signal.SIG_IGN) as ran:
        for _ in range(20):  # before they are ready, and after
            os.killpg(ran.pid, signal.SIGINT)
            time.sleep(0.1)
        out, err = ran.communicate(timeout=300)
    output = re.sub(rb"\d+ of 40 runs, 0 violations\n", b"", err)  # progress
    assert (ran.returncode, output) == (0, b"")
    assert json.loads(out)["runs"] == 40


def test_attack_that_defeats_the_mean_does_not_defeat_the_trimmed_mean(call):
    arguments = ("simulate", "--train", "--nodes", 5, "--attack", "sign-flip", "--schedule", "random", "--seeds", 1)
    lowest = []
    for recipe in (("--recipe", "dsgd", "--f", 0, "--beyond-the-bound"), ("--recipe", "trimmed")):
        code, out, _ = call(*arguments, *recipe, "--steps", 30, "--json")
        assert code == 0
        lowest.append(json.loads(out)["accuracy_min"])
    assert lowest[0] < 0.3
    assert lowest[1] > 0.85
    assert "accuracy" in call(*arguments, "--recipe", "trimmed", "--steps", 2)[1]


@pytest.mark.parametrize(
    ("arguments", "wanted"),
    [
        (["--nodes", 3], ["n ≥ 3f+1", "use n ≥ 4 nodes", "choose f=0"]),
        (["--byzantine", 2, "--f", 1], ["byzantine = 2", "--beyond-the-bound"]),
        (["--nodes", 3, "--byzantine", 3], ["byzantine = 3", "choose fewer"]),
        (["--attack", "sing-flip"], ["attack = 'sing-flip'", "did you mean 'sign-flip'?", "twins"]),
        (["--schedule", "storm"], ["schedule = 'storm'", "power-cut"]),
        (
            ["--recipe", "reliabel"],
            ["recipe = 'reliabel'", "did you mean 'reliable'?", "ipg, circles, plain"],
        ),
        (["--recipe", "reliable", "--rule", "median"], ["--rule: a single broadcast"]),
        (["--sub-rounds", 0], ["choose from 1 to 64"]),
        (["--train", "--task", "imagenet"], ["task = 'imagenet'", "digits, mnist, mnist-mlp, fashion-mnist"]),
        (["--train", "--task", "mnist"], ["data-dir is missing", "train-images-idx3-ubyte.gz"]),
    ],
)
def test_invalid_simulation_is_rejected_before_it_runs(rejected, no_runs, arguments, wanted):
    err = rejected("simulate", *arguments)
    for part in [*wanted, "Remedy: "]:
        assert part in err
