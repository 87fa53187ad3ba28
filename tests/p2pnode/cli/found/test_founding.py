"""A home from a backup learns from its peers that its budget lacks a run. A home keeps its script."""

import re
import shlex
import shutil
import sys

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from tests.consortium import short_names
from tests.loopback import free_ports

SCHEMA = """statistics = "schema"
[target]
name = "ill"
categories = ["no", "yes"]
[[columns]]
name = "age"
centre = 50.0
scale = 10.0
"""


@pytest.mark.parametrize("restored", ["a", "b"], ids=["proposer", "approver"])
def test_restored_home_is_told_of_the_private_run_that_it_forgot(sites, restored):
    (sites.folder / "schema.toml").write_text(SCHEMA, encoding="utf-8")
    options = "--schema=schema.toml", "--privacy=2", "--local-steps=2", "--local-batch=8"
    sites.found("ab", f"--relay={sites.open_relay()[1]}", *options, target=None)
    home, backup = sites.home(restored).path, sites.folder / "backup"
    shutil.copytree(home, backup)
    sites.certified_model("ab")
    shutil.rmtree(home)
    backup.rename(home)

    commands = sites.start("next", "propose", "a", "--privacy=4"), *sites.approve_next("b")
    assert len(short_names(*commands)) == 1
    told = [re.findall(r"budget of (\w) does not count.*\[privacy.forgotten\]", one.err) for one in commands]
    assert told == [[name] * (name == restored) for name in "ab"]


SCRIPT = """
import torch, p2pnode
model = torch.nn.Linear(3, 1)
with p2pnode.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), data=torch.rand(40, 3)):
    pass
"""


def test_homes_keep_their_script_until_the_network_cannot_use_it(tmp_path, forks, warm):
    (code := tmp_path / "code").mkdir()
    (code / "train.py").write_text(SCRIPT)
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    a, b = Home(tmp_path / "a"), Home(tmp_path / "b")

    def scripts():
        return [(one.script[1:], one.script_dir) for one in (NodeConfig.load(a.config), NodeConfig.load(b.config))]

    with forks.within(code) as beside_script, forks.within(tmp_path) as start:
        invite = ("invite", a.path, f"--site=b={other}", f"--address={own}", "--steps=3", "--standardize")
        founder = beside_script(*invite, "--", sys.executable, code / "train.py", f"--in={code}/x", f"{code}2")
        words = shlex.split(founder.wait_for(r"your own command: remove any secret.*\s+p2pnode join (.*)\n")[1])
        assert words[-3:] == ["./train.py", "--in=./x", f"{code}2"]
        short_names(beside_script("join", "--yes", "--home", b.path, *words), founder)
        before, first = scripts(), Genesis.load(a.genesis)
        approver = start("next", "approve", "a", "--yes")
        short_names(start("next", "propose", "b", "--seed=1"), approver)
        assert (scripts(), "the script's model" in approver.err) == (before, True)
        second = Genesis.load(a.genesis)
        assert (second.seed, second.training.steps, second.training.data) == (1, 3, first.training.data)
        short_names(start("next", "propose", "b", "--fresh"), start("next", "approve", "a", "--yes"))
        assert scripts() == [([], None)] * 2
