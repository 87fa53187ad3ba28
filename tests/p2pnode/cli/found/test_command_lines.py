"""The lines that `invite` and `join` print work as they stand."""

import os
import shlex

import pytest

from p2pnode.cli.found import command_lines
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from tests.consortium import short_names, write_table
from tests.loopback import free_ports

pytestmark = pytest.mark.long


TASK = """
import torch, p2pnode
def data(folder): return torch.load(folder / "x.pt"), torch.zeros(64, 1)
def own(): return torch.nn.Linear(4, 1)
task = p2pnode.task(own, data, torch.nn.MSELoss())
"""

NETWORKS = {
    "table": (["--table=a.csv", "--target=ill"], "--table b.csv"),
    "task": (["--task=my code.py:task", "--data-dir=rows"], "--task 'my code.py:task' --data-dir YOUR_FOLDER"),
}
"""The founder's options, and those that a site must get."""


def clone(folder, table):
    import torch

    (folder / "rows").mkdir(parents=True)
    torch.save(torch.rand(64, 4), folder / "rows/x.pt")
    (folder / "my code.py").write_text(TASK)
    write_table(folder / table, 1)
    return folder


@pytest.mark.parametrize("kind", NETWORKS)
def test_site_joins_by_the_printed_line_in_its_own_folder(forks, tmp_path, kind):
    (options, needed), (own, other) = NETWORKS[kind], (f"127.0.0.1:{port}" for port in free_ports(2))
    with (
        forks.within(clone(tmp_path / "first", "a.csv")) as first,
        forks.within(clone(tmp_path / "second", "b.csv")) as second,
    ):
        founder = first("invite", "a", f"--site=b={other}", f"--address={own}", *options)
        line = founder.wait_for(r"p2pnode (join .*)\n")[1]
        assert line.endswith(f" --address {other} {needed}")
        site = second(*shlex.split(line.replace("YOUR_FOLDER", "rows")), "--yes")
        assert len(short_names(site, founder)) == 1
    assert "nothing is checked" not in site.err
    assert [member.address for member in Genesis.load(tmp_path / "second/b/genesis.json").members] == [own, other]


@pytest.mark.parametrize(
    ("script", "shown"),
    [
        ("/opt/venv/bin/python /site/code/train.py", "python code/train.py"),
        ("env TOKEN=secret python train.py --db-password secret", "python train.py YOUR_ARGUMENTS"),
        ("torchrun --log-dir=secret.py ../secret/train.py secret.py", "torchrun YOUR_OPTIONS train.py YOUR_ARGUMENTS"),
        ("accelerate launch train.py", "accelerate launch train.py"),
        ("/secret/mpirun -n 2 python3.14 train.py", "YOUR_LAUNCHER YOUR_OPTIONS python train.py"),
        ("./train.py", "python train.py"),
        ("python -m train --config=secret.py", "python YOUR_SCRIPT"),
        ("bash run.sh secret", "python YOUR_SCRIPT"),
    ],
)
def test_line_repeats_only_the_launcher_and_the_file_of_a_script(script, shown):
    config = NodeConfig(name="a", listen="a:1", script=script.split(), script_dir="/site")
    assert " ".join(command_lines._script(config)) == shown


def test_lines_begin_as_the_container_says(forks, tmp_path):
    variables = os.environ | {command_lines.JOIN: "box run join --home /h", command_lines.RUN: "box up"}
    with forks.within(tmp_path) as start:
        address = f"--address=127.0.0.1:{free_ports(1)[0]}"
        founder = start("invite", "a", "--site=b", address, "--task=regression", environment=variables)
        invitation = founder.wait_for(r"\n  box run join --home /h (\w+)\n")[1]
        assert start("join", invitation, "--yes", environment=variables).ends().out.endswith("next     box up\n")


@pytest.mark.parametrize(
    ("sites", "cause"),
    [
        ("b=192.0.2.2", "no address"),
        ("b=", "no address"),
        ("b=192.0.2.1:7000", "another member"),
        ("b=192.0.2.2:7000,c=192.0.2.2:7000", "another member"),
        ("=192.0.2.2:7000", "not a name"),
    ],
)
def test_wrong_address_of_a_site_is_refused_before_anything_is_written(call, tmp_path, sites, cause):
    code, _, err = call("invite", tmp_path / "a", "--address=192.0.2.1:7000", f"--site={sites}")
    assert (code, cause in err, list(tmp_path.iterdir())) == (2, True, [])
