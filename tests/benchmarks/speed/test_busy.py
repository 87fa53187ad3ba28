import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.optim import optimizer

from benchmarks.speed.busy import row_of
from benchmarks.support.busy_plan import Mark, Optimizer, Tensors, Workload
from benchmarks.support.busy_site import Model, Site
from p2pnode.training.gradient_weighting.observer import Observer
from tests.machines import require_linux

pytestmark = pytest.mark.long


def busy(*options):
    """Runs the command in a process of its own. It finds no `ip`, so its sites use loopback."""
    require_linux()
    command = [sys.executable, "-m", "benchmarks", "busy", "--quick", "--json", *options]
    variables = os.environ | {"PATH": str(Path(sys.executable).parent / "none")}
    root = Path(__file__).parents[3]
    return subprocess.run(command, cwd=root, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.nightly
def test_nodes_run_beside_torch_and_send_less():
    done = busy("--optimizer=adam", "--options=--local-steps 4")
    assert done.returncode == 0, done.stderr
    ours, theirs = map(json.loads, done.stdout.splitlines())
    assert (ours["system"], theirs["system"], ours["link"]) == ("consensus --local-steps 4", "torch", "loopback")
    assert theirs["local_steps"] == round(ours["local_steps"]) <= 4
    assert ours["speed_over_torch"] == ours["training_share"] / theirs["training_share"]
    # A ring of four ranks sends one and a half times the model, in float16.
    assert ours["sent_mb"] < theirs["sent_mb"] == pytest.approx(0.2 * 2 * 1.5, rel=0.1)


@pytest.mark.nightly
def test_wrong_option_of_the_network_is_shown():
    done = busy("--options=--no-such-option")
    assert done.returncode == 1
    assert "no-such-option" in done.stderr


def test_limited_link_never_falls_back_to_loopback():
    done = busy("--link-mbit=100")
    assert (done.returncode, done.stdout) == (2, "")
    assert "iproute2" in done.stderr


def test_row_has_the_means_of_a_round():
    first = Mark(rounds=3, steps=30, seconds=50.0, cpu_s=9.0, sent_bytes=10**6, peak_bytes=1, device="imitated")
    fast = Mark(5, 50, 54.0, 10.0, 5 * 10**6, 2**20, "imitated")
    slow = Mark(7, 70, 74.0, 15.0, 17 * 10**6, 2**21, "imitated")
    row = row_of("consensus", "loopback", [(first, fast), (first, slow)], 0.1)
    assert (row.local_steps, row.training_share, row.pause_s) == (10, 0.25, 3)
    assert (row.cpu_s, row.peak_mib, row.sent_mb) == (1, 2, 3)


@pytest.mark.parametrize(
    ("millions", "tensors", "count"), [(25, Tensors.LARGE, 48), (25, Tensors.SMALL, 500), (1, Tensors.LARGE, 20)]
)
def test_model_has_the_chosen_size(millions, tensors, count):
    with torch.device("meta"):
        sizes = [each.numel() for each in Model(Workload(millions, 0.1, Optimizer.SGD, tensors)).parameters()]
    assert (len(sizes), sum(sizes)) == (count, pytest.approx(1e6 * millions, rel=0.01))


@pytest.mark.parametrize("device", [None, torch.device("cpu")], ids=["imitated", "real passes"])
def test_ten_steps_train_every_tensor_with_an_ordinary_adam(device, monkeypatch):
    monkeypatch.setattr(optimizer, "_global_optimizer_post_hooks", type(optimizer._global_optimizer_post_hooks)())
    site = Site(Workload(0.01, 0.001, Optimizer.ADAM, Tensors.LARGE), 0, device)
    observer = Observer(parameters := list(site.model.parameters()))
    observer.follow(site.optimizer)
    for _ in range(10):
        observer.before_step(site.optimizer)
        site.step()
        observer.after_step(site.optimizer)
    assert all(site.optimizer.state[each]["exp_avg_sq"].min() > 0 for each in parameters)
    _, written, runs_other_code = observer.read()
    assert not any(written)
    assert not runs_other_code
