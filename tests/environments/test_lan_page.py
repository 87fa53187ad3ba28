"""The commands of `docs/start/lan.md` work as they stand, on five machines with Docker Engine.

The tests follow one first week, in the order of this file: the demo with its attacker, a study, and an upgrade.
`P2PNODE_LINK_CUT_S=60 .ci/containers -k lan_page -s` cuts a link for a minute, and shows what the machines print.
"""

import os
import re
import time

import pytest
import torch

from tests.environments.docker_lan import BUILD_S, TORCH_INDEX, USER, lan
from tests.environments.images import ROOT
from tests.environments.lan import DASHBOARD, has_finished, printed_lines, wait_until
from tests.test_docs import spans, tokens

PAGE = ROOT / "docs/start/lan.md"
CPU, DEMO, WATCH, EXPORT, STOP, STUDY, GROUP = (one.content for one in tokens(PAGE) if one.info == "sh")
(JOIN,) = (one.content for one in tokens(PAGE) if one.info == "console")
ATTACK, OPEN_DASHBOARD, GPU, OTHER_FOLDER, STANDING_ATTACK = (
    next(one for one in spans(PAGE) if one.startswith(start))
    for start in ("--attack ", "P2PNODE_ADMIN=", "P2PNODE_GPU=", "P2PNODE_FILES=", "P2PNODE_ATTACK=")
)

ADDRESSES = dict(re.findall(r"(\w)(?:=| --address )([\d.]+):", DEMO))
LINK_CUT_S = float(os.environ.get("P2PNODE_LINK_CUT_S", "1"))

ANSWERS = {"Do you agree?": "y", "Does every machine show this name?": "y"}
VERSION = "scripts/lan p2pnode --version"

STEPS, OTHER_USER = 600, 1500
SCRIPT = f"""
import os, time
import pandas, torch, p2pnode

table = pandas.read_csv("data.csv")
x, y = (torch.tensor(table[names].to_numpy(), dtype=torch.float32) for names in (["u", "v"], ["y"]))
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
with p2pnode.attach(model, optimizer, steps={STEPS}):
    for step in range({STEPS}):
        while step == 50 and os.path.exists("pause"):
            time.sleep(0.2)
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
torch.save(model.state_dict(), "model.pt")
"""
"""It waits in the sixth round while its folder has the file `pause`, so that a restart falls within the training."""


def table_of(seed):
    rows = torch.randn(50, 2, generator=torch.Generator().manual_seed(seed)).tolist()
    return "u,v,y\n" + "".join(f"{u},{v},{2 * u - v}\n" for u, v in rows)


def found_network(machines, command, attacker=None):
    """Every site pastes its line, and answers at its terminal. Returns when all nodes have started."""
    founder, *sites = machines.values()
    typed = [founder.start(command, ANSWERS)]
    lines = printed_lines(typed[0])
    assert re.sub(r"(?<=p2pnode1_b_)\w+", "…", lines[0]).startswith(JOIN.strip("$ \n"))
    for site, line in zip(sites, lines, strict=True):
        typed.append(site.start(line.replace(" join ", f" join {ATTACK} ") if site is attacker else line, ANSWERS))
    wait_until(lambda: all([one.has_ended() for one in typed]), lambda: "\n".join(one.text for one in typed))  # noqa: C419  each must be answered
    texts = [one.ends() for one in typed]
    for machine, text in zip(machines.values(), texts, strict=True):
        print(f"==== {machine.name}\n{text}")
        assert dict(re.findall(r"(?m)^(?:sites)? +(\w)  ([\d.]+):", text)) == ADDRESSES
        assert ("which attacks" in text) == (machine is attacker)
        assert "building" not in text, "an equal clone must accept the founder's image"
    assert len({re.search(r"(?m)^name +(\S+)", text)[1] for text in texts}) == 1


def build_once(machines):
    """The first machine builds its image, and the others get that one."""
    first, *others = machines.values()
    assert "building" in first.run(VERSION, patience_s=BUILD_S)
    print(first.as_root("docker", "images", "p2pnode"))
    for machine in others:
        machine.take_images(first)


@pytest.fixture(scope="module")
def machines():
    """b runs its commands as root, as under sudo, and d has a GPU."""
    with lan(ADDRESSES, ["pandas"], with_gpu="d") as running:
        for machine in running.values():
            (machine.clone / ".env").write_text(re.sub(r"echo (\w+)=\S+ >> .env", rf"\1={TORCH_INDEX}", CPU))
            os.chown(machine.clone / ".env", USER, USER)
        running["b"].user = ()
        build_once(running)
        yield running


@pytest.fixture(scope="module")
def honest(machines):
    """The honest machines, after a demo in which e attacks, b crashes, c loses its link, and d opens its dashboard."""
    a, b, c, d, e = machines.values()
    d.run(f"echo {OPEN_DASHBOARD} >> .env; echo {GPU} >> .env")
    found_network(machines, DEMO, attacker=e)
    b.status(lambda status: status["step"] >= 3)
    c.set_link("down")
    b.crash()
    time.sleep(LINK_CUT_S)
    c.set_link("up")
    for machine in (a, b, c, d):
        machine.status(has_finished)
    return a, b, c, d


@pytest.mark.usefixtures("honest")
def test_each_key_is_on_its_own_machine_only(machines):
    keys = [[*machine.folder.glob("data/volumes/**/key.pem")] for machine in machines.values()]
    assert [len(found) for found in keys] == [1] * len(machines)
    assert len({key.read_bytes() for (key,) in keys}) == len(machines)
    assert {(key.stat().st_uid, key.stat().st_mode & 0o777) for (key,) in keys} == {(USER, 0o600)}


def test_only_its_own_machine_opens_a_dashboard_unless_the_site_says_otherwise(honest):
    a, b, _, d = honest
    assert DASHBOARD in spans(PAGE)
    closed, opened = (DASHBOARD.replace("localhost", machine.address) for machine in (a, d))
    assert "Connection refused" in b.get(f"{closed}/status")
    assert b.get(f"{opened}/status")["name"] == "d"
    for machine, url in ((a, DASHBOARD), (b, opened)):
        assert "421" in machine.get(f"{url}/status", "rebound.example")


def test_device_reaches_only_the_container_whose_machine_names_it(honest):
    a, _, _, d = honest
    look = "docker compose -f compose.lan.yaml exec node test -c /dev/mock-gpu"
    d.run(look)
    a.run(look, code=1)


def test_honest_machines_have_learned_and_hold_a_proof_also_after_a_power_cut(honest):
    a, b, _, _ = honest
    a.cut_power()
    a.boot()
    a.status(has_finished)
    for machine in (a, b):
        assert "e equivocated" in machine.run(WATCH + EXPORT)
        assert (machine.clone / "files/model.safetensors").stat().st_uid == USER
    for machine in honest:
        assert machine.get(f"{DASHBOARD}/history")["measured"][-1]["accuracy"] > 0.9


def test_running_node_enters_no_other_network(honest):
    assert "scripts/lan stop" in honest[0].run(STUDY, code=2)


@pytest.fixture(scope="module")
def stopped(machines, honest):
    """The machines after the demo, with the study's script and data. Those of c belong to another user."""
    for seed, machine in enumerate(machines.values()):
        machine.run(STOP)
        owner, mode = (OTHER_USER, 0o640) if machine.name == "c" else (USER, 0o600)
        for name, text in (("train.py", SCRIPT), ("data.csv", table_of(seed))):
            (machine.clone / "files" / name).write_text(text)
        os.chown(machine.clone / "files/data.csv", owner, owner)
        (machine.clone / "files/data.csv").chmod(mode)
    return machines


def test_missing_package_names_the_requirements(stopped):
    text = " ".join(stopped["a"].run(STUDY, code=2).split())
    assert "No module named 'pandas'" in text
    assert f"add its package to {stopped['a'].clone}/files/requirements.txt" in text


def test_attack_in_the_settings_enters_no_further_network(stopped):
    e = stopped["e"]
    e.run(f"echo {STANDING_ATTACK} >> .env")
    founding = f"scripts/lan invite --address {e.address}:7000 --site a"
    assert "would also attack the new network" in " ".join(e.run(founding, code=2).split())
    e.run("sed -i /ATTACK/d .env")


def test_node_that_cannot_start_says_why_and_stays_off(stopped):
    e = stopped["e"]
    assert "no-such-attack" in e.run("scripts/lan start --attack no-such-attack", code=1).partition("Ctrl-C")[2]
    assert not e.container()["State"]["Running"]
    e.run(STOP)


@pytest.fixture(scope="module")
def studied(stopped):
    """The folder of each machine after a study, during which the engine of c restarts. e works in another folder."""
    folders = {machine: machine.clone / "files" for machine in stopped.values()}
    for folder in folders.values():
        (folder / "requirements.txt").write_text("pandas\n")
        (folder / "pause").touch()
    c, e = stopped["c"], stopped["e"]
    folders[e] = folders[e].rename(e.folder / "our study")
    e.run(f"echo '{OTHER_FOLDER.partition('=')[0]}={folders[e]}' >> .env")
    build_once(stopped)
    c.run(GROUP)
    found_network(stopped, STUDY)
    c.status(lambda status: status["step"] >= 3)
    c.restart_engine()
    c.status(lambda status: len(status["connected"]) == len(stopped) - 1)
    for folder in folders.values():
        (folder / "pause").unlink()
    for machine, folder in folders.items():
        machine.status(has_finished)
        wait_until((folder / "model.pt").exists, lambda machine=machine: machine.run("scripts/lan logs"))
    return folders


def test_study_takes_all_its_steps_and_nobody_attacks(studied):
    for machine in studied:
        status = machine.status(has_finished)
        assert status["step"] == STEPS // 10
        assert "--attack=" in machine.container()["Args"]
        assert not [*machine.folder.glob("data/volumes/*/_data/evidence/*")]


def test_user_reads_the_saved_and_the_exported_model(studied):
    for machine, folder in studied.items():
        machine.run(EXPORT.replace("model.", "study."))
        for name in ("model.pt", "study.safetensors"):
            machine.as_root("setpriv", f"--reuid={USER}", "test", "-r", folder / name, "-a", "-O", folder / name)
        assert torch.load(folder / "model.pt")["weight"].tolist() == [pytest.approx([2, -1], abs=0.01)]
    assert len({(folder / "study.safetensors").read_bytes() for folder in studied.values()}) == 1
    verify = "scripts/lan p2pnode verify-model study.safetensors --genesis /home/node/genesis.json"
    verified = machine.run(verify)
    assert re.search("signed +by [345] of 5 members", verified)
    assert int(re.search(r"\bc in +(\d+) of", verified)[1]) > 5, "c has trained again after its restart"


def test_updated_clone_runs_the_updated_code(machines, studied):
    a = machines["a"]
    source = a.clone / "p2pnode/__init__.py"
    source.write_text(re.sub(r'__version__ = ".*"', '__version__ = "99.0.0"', source.read_text()))
    assert "Successfully installed torch" not in a.run("scripts/lan start", patience_s=BUILD_S)
    assert "99.0.0" in a.run(VERSION)


def test_five_nodes_on_one_machine_learn_and_convict_the_liar(machines, studied):
    for machine in machines.values():
        machine.run(STOP)
    a = machines["a"]
    a.run("docker compose up --detach", patience_s=BUILD_S)
    assert a.run("docker wait p2pnode-verdict-1").split() == ["0"]
    assert "liar equivocated" in a.run("docker compose logs verdict")
