"""The engine on Ray yields the same events and outcomes as local processes."""

import subprocess
import sys

import pytest

from p2pnode.testbed.experiments.ray_engine import gpus_named, on_ray
from tests.machines import needs_hosts
from tests.raising import raises
from tests.trials import experiment, learned

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    ("device", "gpus"), [("cpu,cpu", 0), ("cuda", 1), ("cuda:0, cuda:1", 2), ("xpu:1", 1), ("mps", 0)]
)
def test_task_reserves_each_gpu_that_ray_would_hide(device, gpus):
    assert gpus_named(device) == gpus


def test_missing_ray_is_reported_with_a_remedy(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with raises("experiment.ray-not-installed", match=r"p2pnode\[ray\].*local"):
        next(on_ray(experiment(tmp_path).trials, learned))


@needs_hosts
def test_trials_run_on_a_cluster_without_a_network():
    """Ray listens on all interfaces, and looks for cloud services. So it gets a namespace with loopback alone."""
    pytest.importorskip("ray")
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    subprocess.run([*isolated, sys.executable, "-m", "pytest", "-n0", "tests/ray_cluster.py"], check=True)
