"""The cores of a process are those that it may run on, within the quota of each control group above it."""

import math
import random

import pytest

from p2pnode.config.site import cores


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Lays out the control groups of a process that may run on 64 cores."""

    def lay_out(groups, files):
        (tmp_path / "groups").write_bytes(groups)
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    monkeypatch.setattr(cores, "_GROUPS", tmp_path / "groups")
    monkeypatch.setattr(cores, "_HIERARCHIES", tmp_path)
    monkeypatch.setattr("os.process_cpu_count", lambda: 64)
    return lay_out


def version_1(folder, quota):
    return {f"{folder}/cpu.cfs_quota_us": quota, f"{folder}/cpu.cfs_period_us": 100000}


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        pytest.param(b"0::/\n", {"cpu.max": "200000 100000"}, 2, id="docker --cpus 2"),
        pytest.param(b"0::/\n", {"cpu.max": "25000 100000"}, 1, id="a limit of 250m"),
        pytest.param(b"0::/\n", {"cpu.max": "max 100000"}, 64, id="no quota"),
        pytest.param(b"0::/\n", {"cpu.max": "9900000 100000"}, 64, id="a quota above the cores"),
        pytest.param(b"0::/a:b/\xff\n", {"a:b/cpu.max": "3 1"}, 3, id="odd names"),
        pytest.param(b"4:cpu,cpuacct:/docker/1f\n0::/\n", version_1("cpu", 150000), 2, id="version 1, in a container"),
        pytest.param(b"1:cpu:/job\n", version_1("cpu", -1) | version_1("cpu/job", 400000), 4, id="version 1, a job"),
        pytest.param(b"3:cpuset:/job\n1:cpu:/\n", version_1("cpu/job", 100000), 64, id="another controller's group"),
        pytest.param(b"junk\n\n0::/\n", {"cpu.max": "1 0"}, 64, id="nonsense"),
    ],
)
def test_quota_limits_the_cores(machine, groups, files, expected):
    machine(groups, files)
    assert cores.usable_cores() == expected


def test_system_without_control_groups_has_its_allowed_cores(machine):
    assert cores.usable_cores() == 64


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_least_quota_on_the_way_to_the_top_counts(machine, seed):
    draw = random.Random(seed)
    quotas = [draw.choice(["max", draw.randint(1000, 9_000_000)]) for _ in range(draw.randint(1, 5))]
    files = {f"{'g/' * depth}cpu.max": f"{quota} 100000" for depth, quota in enumerate(quotas)}
    machine(f"0::{'/g' * (len(quotas) - 1) or '/'}\n".encode(), files | {"beside/cpu.max": "1 100000"})
    assert cores.usable_cores() == min([64, *(math.ceil(one / 100000) for one in quotas if one != "max")])
