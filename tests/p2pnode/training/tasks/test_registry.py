import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode.cli.draft.continuation import _inherited_start
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.extensions.plugins import discover
from p2pnode.node.runtime.task_setup import resolve_task
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.registry import TASKS, find
from p2pnode.training.tasks.task import build, initial
from tests.raising import raises

ROOT = Path(__file__).parents[4]


@pytest.mark.parametrize("task", TASKS.values(), ids=list(TASKS))
def test_defaults_are_in_range(task):
    assert task.summary
    assert min(task.steps, task.local_batch) >= 1
    assert 0 <= task.momentum < 1
    assert task.lr > 0
    assert task.lr_decay_every >= 0
    assert task.needs_data_dir == (task.name not in ("digits", "regression"))


# Plug-ins.

MODULE = """
from p2pnode.training.tasks.registry import TaskDefaults

class Line:
    defaults = TaskDefaults("line", "a line", False, steps=3, local_batch=2, momentum=0.5, lr=0.1, lr_decay_every=0)

    def build(self, data_dir):
        import torch
        from torch import nn
        from p2pnode.training.datasets.samples import Samples
        from p2pnode.training.tasks.task import Task

        rows = Samples((torch.eye(4), torch.tensor([0, 1, 0, 1])))
        return Task("line", lambda: nn.Linear(4, 2), nn.functional.cross_entropy, None, rows, rows)

line = Line()
misnamed = type("Misnamed", (Line,), {})()
misnamed.defaults = TaskDefaults("other", "", False, 1, 1, 0, 1, 0)
builds_nothing = type("BuildsNothing", (Line,), {"build": lambda self, data_dir: None})()
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Installs a plug-in with this entry point for the rest of the test."""

    def into_the_path(entry="line = draughtsman:line"):
        info = tmp_path / "draughtsman-2.dist-info"
        info.mkdir()
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: draughtsman\nVersion: 2\n")
        (info / "entry_points.txt").write_text(f"[p2pnode.tasks]\n{entry}\n")
        (tmp_path / "draughtsman.py").write_text(MODULE)
        monkeypatch.syspath_prepend(tmp_path)
        forget()

    def forget():
        discover.cache_clear()
        build.cache_clear()

    yield into_the_path
    forget()
    sys.modules.pop("draughtsman", None)


def test_plugin_task_is_built_with_its_defaults(install):
    install()
    assert build("line", None).dimension == 10
    assert find("line").steps == 3


@pytest.mark.long
@pytest.mark.parametrize("builds", [True, False])
def test_initial_weights_of_a_plugin_travel_if_the_founder_can_build_it(install, tmp_path, call, builds):
    install(f"line = draughtsman:{'line' if builds else 'builds_nothing'}")
    status, _, printed = call("init", tmp_path / "net", "--address=a=127.0.0.1:7001", "--task=line")
    assert status == 0, printed
    genesis = Genesis.load((home := Home(tmp_path / "net/a")).genesis)
    assert (home.start.exists(), genesis.training.model is not None) == (builds, builds)
    assert ("initial weights do not travel" in printed) != builds
    if builds:
        other = replace(build("line", None), factory=lambda: initial(build("line", None).factory, genesis.seed + 1))
        task = resolve_task(home, genesis, NodeConfig.load(home.config), other)
        assert weights.start_digest(task.model(genesis.seed)) == genesis.training.model.start
        assert _inherited_start(home, genesis, "line") is None, "the next run draws from its own seed"


@pytest.mark.long
def test_command_line_knows_plugin_tasks_and_imports_neither_them_nor_torch(install, tmp_path):
    install()
    code = (
        "import sys; sys.argv[1:] = ['testnet', '--task', 'lien']; from p2pnode.__main__ import main\n"
        "try: main()\nfinally: print([name for name in ('torch', 'draughtsman') if name in sys.modules])"
    )
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, env=environment, cwd=tmp_path
    )
    error = done.stderr.strip().splitlines()[-1]
    assert "task = 'lien': no such task. Remedy: did you mean 'line'?" in error
    assert "regression, line" in error
    assert done.stdout == "[]\n"


@pytest.mark.parametrize(
    ("entry", "use", "code", "named"),
    [
        ("digits = draughtsman:line", find, "task.plugin-name-taken", "draughtsman 2 .*'digits'"),
        ("line = draughtsman:TaskDefaults", find, "task.invalid-plugin", "'line' .*`defaults`"),
        ("line = draughtsman:misnamed", find, "task.plugin-names-differ", "'line' .*'other'"),
        (
            "line = draughtsman:builds_nothing",
            lambda name: build(name, None),
            "task.invalid-plugin",
            "'line' .*NoneType",
        ),
    ],
)
def test_faulty_plugin_is_reported_with_a_remedy(install, entry, use, code, named):
    install(entry)
    with raises(code, match=f"^p2pnode.tasks: .*{named}") as refused:
        use("line")
    assert refused.value.remedy


def test_mnist_mlp_has_a_rate_at_which_consensus_learns():
    assert [find("mnist-mlp").schedule(RECIPES[one], {})["lr"] for one in ("consensus", "trimmed")] == [0.05, 0.5]


def test_cifar10_has_a_lower_rate_only_in_consensus():
    def rate(recipe, **chosen):
        return find("cifar10").schedule(RECIPES[recipe], chosen)["lr"]

    assert (rate("consensus"), rate("trimmed")) == (0.01, 0.03)
    assert (rate("consensus", momentum=0.0), rate("consensus", lr=0.5)) == (0.1, 0.5)
