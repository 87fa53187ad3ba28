"""A home from a backup learns from its peers that its budget lacks a run. A home keeps its script."""

import itertools
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from safetensors.torch import save_file

from p2pnode.cli.agreement import forgotten_script, print_offer
from p2pnode.cli.console import people
from p2pnode.cli.found.founding import JoiningSite, settings_for
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.task_code import starts_script
from p2pnode.training.tasks.task import digits_network
from tests.consortium import invitations, short_names
from tests.loopback import free_ports
from tests.raising import raises

SCHEMA = """statistics = "schema"
[target]
name = "ill"
categories = ["no", "yes"]
[[columns]]
name = "age"
centre = 50.0
scale = 10.0
"""


@pytest.mark.long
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


@pytest.mark.long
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
        words = shlex.split(founder.wait_for(r"p2pnode join (.*)\n")[1])
        assert words[-3:] == ["python", "train.py", "YOUR_ARGUMENTS"]
        short_names(beside_script("join", "--yes", "--home", b.path, *words[:-3], sys.executable, "train.py"), founder)
        shutil.copy(code / "train.py", code / "copy.py")
        b.config.write_text(b.config.read_text().replace("train.py", "copy.py"))
        before, first = scripts(), Genesis.load(a.genesis)
        approver = start("next", "approve", "a", "--yes")
        short_names(start("next", "propose", "b", "--seed=1"), approver)
        assert (scripts(), "the script's model" in approver.err) == (before, True)
        second = Genesis.load(a.genesis)
        assert (second.seed, second.training.steps, second.training.data) == (1, 3, first.training.data)
        assert second.training.task == "train.py", "the proposer's script does not rename the task"
        short_names(*(both := (start("next", "propose", "b", "--fresh"), start("next", "approve", "a", "--yes"))))
        assert all("forgets  this home's script so far" in one.err for one in both)
        assert scripts() == [([], None)] * 2


# The owner sees which code will train before agreeing, and a home never gains or loses its script silently.

MODEL = {"parameters": 10, "layout": "a" * 64, "start": "b" * 64}


def network(task, model=MODEL):
    training = {"task": task, "model": model, "steps": 1, "local_batch": 1, "momentum": 0.0, "lr": 1.0}
    values = {"f": 0, "recipe": {"name": "consensus"}, "training": training}
    return build_genesis([MemberSpec("a", "a:7000", {})], values)[0]


OF_SCRIPT, OF_TASK, STARTED, PLAIN = network("train.py"), network("own"), network("digits"), network("digits", None)

REMEMBERING = NodeConfig(name="a", listen="a:7000", script=["python", "old.py", "--tag=[a b]"], script_dir="/code")
OLD = "python old.py '--tag=[a b]', in /code"


def entered(draft, after, script=(), task=None, before=REMEMBERING):
    """Returns the settings of a home in a new network."""
    changes = settings_for(draft, JoiningSite(task=task), Home(Path("a")), script, after)
    values = before.model_dump(exclude_unset=True) | changes
    return NodeConfig(**{key: value for key, value in values.items() if value is not None})


@pytest.mark.parametrize(
    ("after", "draft", "keeps"),
    [
        (OF_SCRIPT, OF_SCRIPT, True),
        (OF_SCRIPT, OF_TASK, True),
        (STARTED, STARTED, True),
        (STARTED, OF_SCRIPT, True),
        (STARTED, PLAIN, False),
        (OF_SCRIPT, STARTED, False),
        (None, OF_SCRIPT, False),
        (None, STARTED, False),
    ],
)
def test_script_stays_only_for_a_following_network_that_it_can_train(after, draft, keeps):
    config = entered(draft, after)
    assert (config.script, config.script_dir) == ((REMEMBERING.script, "/code") if keeps else ([], None))


def test_built_in_task_does_without_a_script_whose_folder_is_gone(tmp_path):
    home, folder = Home(tmp_path), tmp_path / "code"
    home.config.write_text(f'name = "a"\nlisten = "a:7000"\nscript = ["train"]\nscript_dir = "{folder}"\n')
    assert settings_for(STARTED, JoiningSite(), home, (), STARTED)["script"] is None
    assert "script" not in settings_for(OF_SCRIPT, JoiningSite(), home, (), OF_SCRIPT)
    folder.mkdir()
    assert "script" not in settings_for(STARTED, JoiningSite(), home, (), STARTED)


def test_offer_names_the_code_that_will_train_and_the_script_that_goes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with_task = NodeConfig(name="a", listen="a:7000", task="old:task")
    options = [{}, {"script": ("python", "new.py")}, {"task": "new:task"}]
    for before, draft, after, given in itertools.product(
        (REMEMBERING, with_task), (OF_SCRIPT, STARTED), (None, OF_SCRIPT, STARTED), options
    ):
        config = entered(draft, after, before=before, **given)
        with people.capture() as shown:
            print_offer(draft, config, forgotten_script(before, config))
        rows = dict(line.split(maxsplit=1) for line in shown.get().splitlines() if line.startswith(("code", "forgets")))
        expected = (
            {"code": "none yet; you name your script or task when you start the node"} if draft is OF_SCRIPT else {}
        )
        if starts_script(draft, config):
            expected["code"] = f"your script: python new.py, in {tmp_path}" if given else f"your script: {OLD}"
        elif config.task:
            expected["code"] = f"your task: {config.task}"
        if before.script and config.script != before.script:
            expected["forgets"] = f"this home's script so far: {OLD}"
        assert rows == expected
        assert starts_script(draft, config) == bool(config.script), "a home holds no script that it would not start"


def test_script_is_refused_for_a_network_that_no_script_can_train():
    with raises("attach.built-in-task", match="-- python new.py: .* digits"):
        entered(PLAIN, None, script=("python", "new.py"))


DIGITS = """
import torch, p2pnode
from p2pnode.training.tasks.task import digits_network
model = digits_network()
with p2pnode.attach(model, torch.optim.SGD(model.parameters(), lr=0.1)):
    pass
"""


@pytest.mark.long
def test_script_of_a_built_in_task_lasts_until_the_home_joins_another_network(tmp_path, forks, warm):
    save_file(digits_network().state_dict(), tmp_path / "start.safetensors")
    (before := tmp_path / "before").mkdir()
    (before / "train.py").write_text(DIGITS)
    moved = tmp_path / "moved"
    script, home = (sys.executable, "train.py"), Home(tmp_path / "b")
    first, second = (f"--address=127.0.0.1:{port}" for port in free_ports(2))
    invite = "--site=b", first, "--recipe=consensus", "--start=start.safetensors"
    join = "--yes", f"--home={home.path}", second
    code = f"your script: {shlex.join(script)}, in {moved}\n"

    with forks.within(tmp_path) as start:
        text = invitations(founder := start("invite", "a", *invite))["b"]
        with forks.within(before) as beside_script:
            short_names(beside_script("join", text, *join, "--", *script), founder)
        start("join", text, *join, "--", *script).ends()
        assert NodeConfig.load(home.config).script_dir == str(before)
        with forks.within(before.rename(moved)) as beside_script:
            assert code in beside_script("join", text, *join, "--", *script).ends().err

        for seed, (proposer, approver) in enumerate(("ab", "ba"), 1):
            commands = {
                proposer: start("next", "propose", proposer, f"--seed={seed}"),
                approver: start("next", "approve", approver, "--yes"),
            }
            short_names(*commands.values())
            assert all(words in commands["b"].err for words in (code, "fits the script's model"))

        founder = start("invite", "c", *invite)
        short_names(joining := start("join", invitations(founder)["b"], *join), founder)
    assert f"forgets  this home's script so far: {shlex.join(script)}, in {moved}\n" in joining.err
    assert "train.py, once" not in joining.err
    assert NodeConfig.load(home.config).script == []
