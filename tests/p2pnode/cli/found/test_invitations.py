"""`invite`, `join` and `next` on loopback. `tests/e2e/test_consortium.py` has them behind NAT."""

import json
import os
import pty
import re
import signal
import sys
import time

import pytest
from safetensors.torch import save_model
from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.founding.invitation import Invitation
from tests.consortium import invitations, short_names, write_table
from tests.loopback import free_ports
from tests.running_nodes import take_steps

pytestmark = pytest.mark.long


TASK = """
import torch, p2pnode
from torch import nn
x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
def own(): return nn.Sequential(nn.Linear(4, WIDTH), nn.Linear(WIDTH, 1))
task = p2pnode.task(own, (x, x[:, :1]), nn.MSELoss())
"""

SCRIPT = """
import sys, torch, p2pnode
model, data = torch.nn.Linear(3, 1), torch.rand(20, 3)
data[7, 1] = float(sys.argv[1])
with p2pnode.attach(model, None, data=data):
    raise AssertionError("a check does not train")
"""

TUNED = """
import os, sys, torch, p2pnode, safetensors.torch
assert os.environ["P2PNODE_HOME"].startswith(os.getcwd()), "the weights pass through another disk"
body = torch.nn.Linear(100, 100)
body.name_or_path = sys.argv[1]
safetensors.torch.load_model(body, f"{sys.argv[1]}/model.safetensors")
torch.seed()
with p2pnode.attach(torch.nn.Sequential(body, torch.nn.Linear(100, 1)), None):
    pass
"""


@pytest.fixture
def start(forks, tmp_path):
    with forks.within(tmp_path) as starting:
        yield starting


@pytest.fixture
def port():
    return f"--address=127.0.0.1:{free_ports(1)[0]}"


def test_misfit_and_no_consent_keep_the_invitation_and_the_founder_can_amend_the_schema(start, port, tmp_path):
    write_table(tmp_path / "a.csv", 1)
    write_table(tmp_path / "b.csv", 2, wards=("east", "north"))
    invite = ("invite", "a", "--site=b", port, "--table=a.csv")
    founder = start(*invite, "--target=ill")
    join = ("join", invitations(founder)["b"], "--table=b.csv")
    refused = start(*join, "--yes").ends(2).err
    assert "north" in refused
    assert "The invitation stays valid" in refused
    assert "--table is missing" in start(*join[:2], "--yes").ends(2).err
    founder.kill(signal.SIGINT)
    assert founder.code == 130
    (tmp_path / "schema.toml").write_text(
        start("schema", "a.csv", "--target=ill").ends().out.replace('"west"', '"west", "north"')
    )
    founder = start(*invite, "--schema=schema.toml")
    assert invitations(founder) == {"b": join[1]}
    unasked = start(*join).ends(2).err
    assert "no terminal" in unasked
    assert "all that leaves a site" in unasked
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"\n")
        assert "you did not agree" in start(*join, stdin=os.ttyname(terminal)).ends(1).err
        assert not (tmp_path / "b").exists()
        os.write(keyboard, b"y\ny\n")  # also to the policy
        site = start(*join, stdin=os.ttyname(terminal))
        (name,) = short_names(site, founder)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert NodeConfig.load(tmp_path / "b/node.toml").readable_columns == ["age", "pulse", "ward", "ill"]
    shown = start("genesis", "show", "b").ends().out
    assert name in shown
    assert shown[shown.index("No sample") :] in site.err
    assert Genesis.load(tmp_path / "b/genesis.json").training.data.columns[2].categories == ("east", "west", "north")


def test_invitation_works_once_and_killed_commands_can_be_repeated(start, port, tmp_path):
    invite = ("invite", "a", "--site=b,c", port, "--task=regression")
    founder = start(*invite)
    texts = invitations(founder)
    first = start("join", texts["b"], "--yes")
    first.wait_for("waiting for c")
    first.kill()
    founder.kill()
    founder = start(*invite)
    assert invitations(founder) == {"c": texts["c"]}
    assert "has been used" in start("join", texts["b"], "--yes", "--home=thief").ends(2).err
    last = start("join", texts["c"], "--yes").ends()
    assert founder.code is None  # b still lacks the genesis
    names = short_names(start("join", texts["b"], "--yes"), last, founder)
    assert names == short_names(start("join", texts["b"]), start(*invite))
    assert len(names) == 1
    assert "has been used" in start("join", texts["b"], "--yes", "--home=thief", "--patience=0").ends(2).err
    assert not (tmp_path / "thief").exists()
    assert (tmp_path / "a/founding/roll.json").stat().st_mode & 0o077 == 0


def test_founder_cannot_choose_the_home_of_another_network(start, port, tmp_path):
    founder = start("invite", "a", "--site=b", port, "--task=regression")
    short_names(start("join", invitations(founder)["b"], "--yes"), founder)
    first = (tmp_path / "b/genesis.json").read_text()
    founder = start("invite", "x", "--site=b", port, "--task=regression")
    join = ("join", invitations(founder)["b"], "--yes")
    assert "b is the home of another network" in start(*join).ends(2).err
    assert (tmp_path / "b/genesis.json").read_text() == first
    assert "replaces the network of a, b in b" in start(*join, "--home=b").ends().err


def test_founder_stops_when_an_invitation_expires(start, port):
    founder = start("invite", "a", "--site=b", port, "--task=regression", "--expires=0", "--json").ends(1)
    assert "the invitation of b has expired" in founder.err
    invitation = json.loads(founder.out.splitlines()[0])["invitations"]["b"]
    assert "has expired" in start("join", invitation, "--patience=0").ends(2).err


def test_own_task_gets_the_founders_weights_and_the_next_experiment_keeps_unnamed_options(start, port, tmp_path):
    for folder, width in (("mine", 3), ("same", 3), ("wider", 5)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "code.py").write_text(TASK.replace("WIDTH", str(width)))
    founder = start("invite", "a", "--site=b", port, "--task=mine/code.py:task", "--steps=7", "--clip=2", "--wire=int8")
    join = ("join", invitations(founder)["b"], "--yes", f"--address=127.0.0.1:{free_ports(1)[0]}")
    unasked = start(*join[:2]).ends(2).err
    assert "bytes of initial weights" in unasked
    assert "nothing is checked" not in unasked, "the check would fetch them"
    assert "it is another than the genesis'" in start(*join, "--task=wider/code.py:task").ends(2).err
    assert len(short_names(start(*join, "--task=same/code.py:task"), founder)) == 1
    a, b = Home(tmp_path / "a"), Home(tmp_path / "b")
    assert (weights := a.start.read_bytes()) == b.start.read_bytes()
    assert not NodeConfig.load(a.config).relay  # no site needs it
    with b.config.open("a") as file:
        file.write("threads = 1 # mine\n")

    assert "this very experiment" in start("next", "propose", "b").ends(2).err
    assert "no member proposes" in start("next", "approve", "a", "--patience=0").ends(1).err
    proposer = start("next", "propose", "b", "--seed=1", "--lr=0.02")
    assert "no terminal" in start("next", "approve", "a").ends(2).err
    assert a.start.read_bytes() == weights
    approver = start("next", "approve", "a", "--yes")
    assert len(short_names(approver, proposer)) == 1
    assert "seed: 0 → 1" in approver.err
    genesis = Genesis.load(a.genesis)
    assert (genesis.training.lr, genesis.training.steps, genesis.training.clip) == (0.02, 7, 2)
    assert genesis.recipe.wire == "int8"
    assert a.start.read_bytes() == b.start.read_bytes() != weights
    assert "threads = 1 # mine" in b.config.read_text()


def test_yes_is_bound_by_terms_and_policy_and_says_what_it_weakens(start, port, tmp_path):
    for seed, name in enumerate("ab"):
        write_table(tmp_path / f"{name}.csv", seed)
    founder = start("invite", "a", "--site=b", port, "--table=a.csv", "--target=ill", "--ignore=ward")
    join = ("join", invitations(founder)["b"], "--table=b.csv", "--yes")
    assert "this offer has the terms" in start(*join, f"--terms={'0' * 32}").ends(2).err
    short_names(start(*join, f"--terms={terms_of(founder)}"), founder)
    assert "this offer has the terms" in start(*join, "--policy", "--terms=0").ends(2).err
    start(*join, "--policy").ends()
    b, approve = Home(tmp_path / "b"), ("next", "approve", "b", "--yes")
    before = b.genesis.read_bytes()

    proposer = start("next", "propose", "a", "--target=ill")
    proposer.wait_for("proposed")
    assert re.search(r"would read 'ward'.*\[policy.columns\]", start(*approve).ends(2).err)
    b.config.write_text(b.config.read_text().replace('"ill"', '"ill", "Ward"'))
    assert "this offer has the terms" in start(*approve, f"--terms={terms_of(founder)}").ends(2).err
    assert b.genesis.read_bytes() == before
    approver = start(*approve, f"--terms={terms_of(proposer)}", "--json").ends()
    (weaker,) = json.loads(approver.out)["findings"]
    assert (weaker["code"], weaker["text"]) == ("weaker.columns", "the node now also reads 'ward'")
    assert all(weaker["text"] in one.ends().err for one in (approver, proposer))

    invitations(founder := start("invite", "a", "--site=c", port, "--task=regression"))
    assert "replaces the home's network by one without b" in founder.err


def test_founder_can_repeat_its_command_after_a_private_run(start, port, tmp_path):
    founder = start(*(invite := ("invite", "a", "--site=b", port, "--task=digits", "--privacy=3", "--steps=4")))
    names = short_names(start("join", invitations(founder)["b"], "--yes"), founder)
    take_steps(a := Home(tmp_path / "a"), Genesis.load(a.genesis), 4)
    assert short_names(start(*invite)) == names
    assert "[privacy.spent]" in start(*invite, "--seed=1").ends(2).err


def terms_of(command):
    return re.search(r"^terms +(\w{32})$", command.err, re.MULTILINE)[1]


def test_script_is_checked_at_the_site_and_its_random_weights_travel(start, port, tmp_path, warm):
    (tmp_path / "train.py").write_text(SCRIPT)
    script = ("--", sys.executable, "train.py")
    founder = start("invite", "a", "--site=b", port, *script, 3)
    join = ("join", invitations(founder)["b"], "--yes")
    refused = start(*join, *script, "nan").ends(2).err
    assert "refused data: it has NaN" in refused
    site = start(*join, *script, 3)
    assert len(short_names(site, founder)) == 1
    assert f"{join[1]} -- python train.py YOUR_ARGUMENTS\n" in founder.out
    assert "next     p2pnode run b\n" in site.out
    for text in (founder.err, site.err, start("genesis", "show", tmp_path / "b/genesis.json").ends().out):
        assert "the script's own optimizer" in text
        assert not re.search(r"lr |momentum 0|batches of", text)
    assert (tmp_path / "a/start.safetensors").read_bytes() == (tmp_path / "b/start.safetensors").read_bytes()


def test_founder_lets_public_weights_travel_after_all_if_a_site_lacks_them(start, port, tmp_path, warm):
    (tmp_path / "train.py").write_text(TUNED, encoding="utf-8")
    for name in ("public", "other"):
        (tmp_path / name).mkdir()
        save_model(nn.Linear(100, 100), tmp_path / name / "model.safetensors")
    invite, script = ("invite", "a", "--site=b,c", port), ("--", sys.executable, "train.py")
    founder = start(*invite, "--public-weights", *script, "public")
    b, c = (("join", invitations(founder)[name], "--yes", *script) for name in "bc")
    assert "each site loads 40,400 bytes" in founder.err
    waiting = start(*b, "public")
    assert "not those of the folder public" in start(*c, "other").ends(2).err
    waiting.wait_for("waiting")
    assert (tmp_path / "b/founding/staged/start.safetensors").stat().st_size < 2000
    for command in (waiting, founder):
        command.kill()
    invitations(founder := start(*invite, *script, "public"))
    assert len(short_names(start(*b, "public"), start(*c, "other"), founder)) == 1
    assert not list(tmp_path.rglob(".p2pnode-*"))


def test_mistakes_are_refused_before_anything_is_written(rejected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "src").mkdir()
    text = Invitation("src", bytes(32), bytes(16), int(time.time()) + 60, "127.0.0.1:1").text
    assert "mistyped" in rejected("join", text[:-1])
    assert "is no home" in rejected("join", text)
    assert "--relay URL" in rejected("invite", "a", "--site=b")
    assert "--relay: " in rejected("invite", "a", "--site=b", "--relay=http://x")
    assert "share the name" in rejected("invite", "a", "--site=a", "--address=127.0.0.1:1")
    assert "--site St_Anna: " in rejected("invite", "a", "--site=St_Anna", "--address=127.0.0.1:1")
    assert "n ≥ 4f+1" in rejected("invite", "a", "--site=b", "--address=127.0.0.1:1", "--f=1")
    assert [path.name for path in tmp_path.rglob("*")] == ["src"]


def test_founder_and_site_are_told_that_noise_helps_an_attacker(start, port):
    sites = (f"--site={name}" for name in "bcd")
    founder = start("invite", "a", *sites, port, "--task=digits", "--recipe=consensus", "--privacy=3", "--f=1")
    asked = start("join", invitations(founder)["b"]).ends(2)
    assert [one.err.count("[privacy.helps-attackers]") for one in (founder, asked)] == [1, 1]


def test_founder_learns_of_a_mistyped_address_and_can_invite_again(start, port):
    invite = "invite", "a", "--site=b=127.0.0.1:1", port, "--steps=2"
    for address, more in (("127.0.0.1:2", ()), ("127.0.0.1:1", ["--renew=b"])):
        founder = start(*invite, *more)
        short_names(founder, start("join", invitations(founder)["b"], f"--address={address}", "--yes"))
        assert ("b has joined as 127.0.0.1:2, and not as 127.0.0.1:1" in founder.err) == (not more)
        assert f"b  {address}" in founder.out
