"""Most scripts here only imitate the answer of `attach`, which saves the import of torch."""

import json
import sys

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from tests.loopback import found_network

pytestmark = pytest.mark.long


ANSWERS = """
import json, os, pathlib, sys
assert sys.argv[1:] == ["--lr", "1", "--", "x"]
home = pathlib.Path(os.environ["P2PNODE_HOME"])
model = {"parameters": 2**20, "layout": 64 * "a", "start": 64 * "b"}
found = dict(model=model, personal=None, steps=65, sharded=False, step_seconds=0.5, peak_bytes=2**30)
(home / "description.json").write_text(json.dumps(found))
(home / "start.safetensors").write_bytes(b"weights")
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "mnist.py").write_text(ANSWERS)
    return "--", sys.executable, tmp_path / "mnist.py", "--lr", 1, "--", "x"


def test_init_and_genesis_new_take_model_and_length_from_the_script(call, tmp_path, script):
    code, out, err = call("init", tmp_path / "net", "--address", "a=127.0.0.1:1", "--local-steps", 16, *script)
    assert code == 0, err
    assert "p2pnode run HOME, which starts" in out
    config = NodeConfig.load(tmp_path / "net/a/node.toml")
    assert (list(config.script), config.script_dir) == ([*map(str, script[1:])], None)
    genesis = Genesis.load(tmp_path / "net/genesis.json")
    assert (genesis.recipe.name, genesis.training.steps, genesis.training.task) == ("consensus", 5, "mnist.py")
    call("genesis", "new", tmp_path / "net/a/card.json", "--out", tmp_path / "g.json", "--local-steps", 16, *script)
    assert Genesis.load(tmp_path / "g.json") == genesis
    assert (tmp_path / "start.safetensors").read_bytes() == b"weights"


@pytest.mark.parametrize(
    ("iterations", "options", "local_steps"),
    [(20, (), 1), (5, (), 4), (2, (), 10), (20, ("--overlap",), 2), (20, ("--local-steps", 7), 7)],
)
def test_optimizer_that_iterates_in_a_step_gets_fewer_local_steps(
    call, tmp_path, script, iterations, options, local_steps
):
    script[2].write_text(ANSWERS.replace("dict(", f"dict(iterations={iterations}, "), encoding="utf-8")
    assert call("init", tmp_path / "net", "--address", "a=127.0.0.1:1", *options, *script)[0] == 0
    genesis = Genesis.load(tmp_path / "net/genesis.json")
    assert (genesis.resolved_recipe.local_steps, genesis.training.steps) == (local_steps, -(-65 // local_steps))


@pytest.mark.parametrize(
    ("public_bytes", "options", "note"),
    [(2**30, (), "add --public-weights"), (2**20, (), None), (0, ("--public-weights",), "has no effect")],
)
def test_public_weights_are_proposed_if_they_save_much(call, tmp_path, script, public_bytes, options, note):
    script[2].write_text(ANSWERS.replace("dict(", f"dict(public_bytes={public_bytes}, "), encoding="utf-8")
    code, _, err = call("init", tmp_path / "net", "--address", "a=127.0.0.1:1", *options, *script)
    assert code == 0
    assert note in err if note else "--public-weights" not in err


def test_double_dash_still_ends_the_options(call, tmp_path):
    assert call("init", "--address", "a=127.0.0.1:1", "--", tmp_path / "plain")[0] == 0
    one, two = (home.member_card for home in found_network(tmp_path / "net", 2)[1])
    assert call("genesis", "new", "--out", tmp_path / "g.json", one, "--", two)[0] == 0
    assert len(Genesis.load(tmp_path / "g.json").members) == 2


@pytest.mark.parametrize(("options", "threads"), [((), "2"), (("--link", "1Gbit"), "all")])
def test_plan_times_the_script_with_the_threads_that_it_will_have(call, monkeypatch, options, threads):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)), raising=False)
    tells = "import os; exit('threads=' + os.environ.get('OMP_NUM_THREADS', 'all'))"
    assert f"threads={threads}" in call("plan", "--nodes", 4, *options, "--", sys.executable, "-c", tells)[2]


def test_plan_uses_what_the_script_measured(call, script):
    code, out, err = call("plan", "--nodes", 4, "--local-steps", 8, "--link", "1Gbit", "--json", *script)
    assert code == 0, err
    plan = json.loads(out)
    assert (plan["parameters"], plan["share"]["gradient"], plan["footprint"]["training_bytes"]) == (2**20, 4, 2**30)


def test_plan_takes_an_own_task(call, tmp_path):
    (tmp_path / "planned.py").write_text(
        "import p2pnode, torch\n"
        "data = torch.randn(200, 1000), torch.arange(200) % 2\n"
        "task = p2pnode.task(lambda: torch.nn.Linear(1000, 250, bias=False), data, torch.nn.functional.cross_entropy,"
        " optimizer=lambda model: torch.optim.Adam(model.parameters()), steps=1, local_batch=4, name='wide')"
    )
    code, out, err = call("plan", "--task", tmp_path / "planned.py:task", "--nodes", 5, "--link", "1Gbit", "--json")
    assert code == 0, err
    # The start and its copy, one sent vector, and a checkpoint with Adam's two moments and the account of work.
    assert json.loads(out)["footprint"]["disk_bytes"] == pytest.approx(7e6, rel=0.1)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (("--privacy", 8), "cannot see the gradients"),
        (("--lr", 0.1), "--lr 0.1: a script has its own"),
        (("--task", "mnist"), "--task mnist: a script has its own"),
        (("--attack", "label-flip"), "only the script sees"),
        (("--engine", "containers"), "not in the image"),
    ],
)
def test_options_that_a_script_would_ignore_are_refused(rejected, tmp_path, script, options, words):
    assert words in rejected("testnet", "--out", tmp_path / "net", *options, *script)


def test_script_that_fails_or_never_attaches_is_refused(rejected, tmp_path):
    testnet = "testnet", "--out", tmp_path / "net", "--"
    assert "NO DATA" in rejected(*testnet, sys.executable, "-c", "exit('no data'.upper())")
    assert "without joining" in rejected(*testnet, sys.executable, "-c", "")
    assert "such as python train.py" in rejected(*testnet, tmp_path / "train.py")


def test_script_that_stays_after_its_answer_is_ended(call, tmp_path, script, monkeypatch):
    monkeypatch.setattr("p2pnode.loop.probing.description._LINGER_S", 0.1)
    (tmp_path / "mnist.py").write_text(ANSWERS + "import signal; signal.pause()")
    assert call("init", tmp_path / "net", "--address", "a=127.0.0.1:1", *script)[0] == 0
