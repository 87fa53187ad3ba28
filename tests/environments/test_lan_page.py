"""The commands of `docs/start/lan.md` work as they stand, on five machines with Docker Engine.

The tests follow two weeks, in the order of this file: the demo with its attacker, a study, a second study with the
ordinary mishaps, and an upgrade. Each remedy comes from the page, or from a message.
`P2PNODE_LINK_CUT_S=60 .ci/containers -k lan_page -s` cuts a link for a minute, and shows what the machines print.
"""

import os
import re
import shutil
import time
from hashlib import sha256

import pytest
import torch

from tests.environments.docker_lan import BUILD_S, TORCH_INDEX, USER, lan
from tests.environments.images import ROOT
from tests.environments.lan import DASHBOARD, has_finished, printed_lines, wait_until
from tests.test_docs import spans, tokens
from tests.wheels import write_wheel

PAGE = ROOT / "docs/start/lan.md"
CPU, DEMO, WATCH, RESULTS, STOP, STUDY, GROUP, PROPOSE, APPROVE, REMOVE = (
    one.content for one in tokens(PAGE) if one.info == "sh"
)
(JOIN,) = (one.content for one in tokens(PAGE) if one.info == "console")
ATTACK, OPEN_DASHBOARD, GPU, OTHER_FOLDER, STANDING_ATTACK = (
    next(one for one in spans(PAGE) if one.startswith(start))
    for start in ("--attack ", "P2PNODE_ADMIN=", "P2PNODE_GPU=", "P2PNODE_FILES=", "P2PNODE_ATTACK=")
)
EXPORT, START, REPEAT, DOCTOR, EDIT = (
    next(one for one in spans(PAGE) if one.startswith(f"scripts/lan {start}"))
    for start in ("export ", "start", "start -- ", "doctor", "edit ")
)

ADDRESSES = dict(re.findall(r"(\w)(?:=| --address )([\d.]+):", DEMO))
LINK_CUT_S = float(os.environ.get("P2PNODE_LINK_CUT_S", "1"))

ANSWERS = {"Do you agree?": "y", "Does every machine show this name?": "y"}
VERSION = "scripts/lan p2pnode --version"

STEPS, OTHER_USER = 600, 1500
SCRIPT = f"""
import os, time
import own_tool, pandas, torch, p2pnode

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
open("ends.txt", "a").write("ended ")
"""
"""It waits in the sixth round while its folder has the file `pause`, so that a restart falls within the training."""


def table_of(seed):
    rows = torch.randn(50, 2, generator=torch.Generator().manual_seed(seed)).tolist()
    return "u,v,y\n" + "".join(f"{u},{v},{2 * u - v}\n" for u, v in rows)


def printed(text, start):
    """Returns the first command of a message that begins with `p2pnode` and these words, as the page has it typed."""
    found = re.search(rf"(?<=`)p2pnode {start}[^`\n]*", text)
    found = found or re.search(rf"p2pnode {start}.*", text.replace("\\\n", ""))
    assert found, text
    return f"scripts/lan {found[0]}".replace(" HOME", " /home/node")


def all_end(typed):
    wait_until(lambda: all([one.has_ended() for one in typed]), lambda: "\n".join(one.text for one in typed))  # noqa: C419  each must be answered
    return [one.ends() for one in typed]


def found_network(machines, command, attacker=None, mistaken=None):
    """Every site pastes its line, and answers at its terminal. Returns when all nodes have started.

    The `mistaken` site first joins with the last site's line.
    """
    founder, *sites = machines.values()
    typed = [founder.start(command, ANSWERS)]
    lines = printed_lines(typed[0])
    assert re.sub(r"(?<=p2pnode1_b_)\w+", "…", lines[0]).startswith(JOIN.strip("$ \n"))
    if mistaken:
        assert "node is running" not in founder.run(f"{lines[0]} --yes", code=2), "only `invite` runs there"
        wrong = mistaken.start(lines[-1], ANSWERS)
        wrong.shows("waiting")
        wrong.press_ctrl_c()
        print(f"==== {mistaken.name}, with a wrong line\n{wrong.text}")
        assert re.search(rf"(?m)^note .*{sites[-1].address}", wrong.text.partition("Do you agree?")[0])
    for site, line in zip(sites, lines, strict=True):
        typed.append(site.start(line.replace(" join ", f" join {ATTACK} ") if site is attacker else line, ANSWERS))
        if site is mistaken:
            typed[-1].shows("waiting")  # Only now is the other site's invitation free again.
    texts = all_end(typed)
    for machine, text in zip(machines.values(), texts, strict=True):
        print(f"==== {machine.name}\n{text}")
        assert dict(re.findall(r"(?m)^(?:sites)? +(\w)  ([\d.]+):", text)) == ADDRESSES
        assert ("which attacks" in text) == (machine is attacker)
        assert "No resource found" not in text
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
    """b runs its commands as root, as under sudo, and d has a GPU. The first requirements have a hash."""
    with lan(ADDRESSES, ["pandas"], with_gpu="d") as running:
        for machine in running.values():
            (machine.clone / ".env").write_text(re.sub(r"echo (\w+)=\S+ >> .env", rf"\1={TORCH_INDEX}", CPU))
            os.chown(machine.clone / ".env", USER, USER)
            wheel = write_wheel(machine.clone / "files", "own_tool", "1")
            line = f"./{wheel.name} --hash=sha256:{sha256(wheel.read_bytes()).hexdigest()}"
            (machine.clone / "files/requirements.txt").write_text(line)
        running["b"].user = ()
        build_once(running)
        yield running


@pytest.fixture(scope="module")
def honest(machines):
    """The honest machines, after a demo in which e attacks, b crashes, c loses its link, and d opens its dashboard."""
    a, b, c, d, e = machines.values()
    d.run(f"echo {OPEN_DASHBOARD} >> .env; echo {GPU} >> .env")
    found_network(machines, DEMO, attacker=e, mistaken=c)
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


def carry_results(machine, other, text):
    """Copies the folder that `scripts/lan results` has named to another machine."""
    folder = "files/" + re.search(r"Copy (\S+) into", text)[1]
    shutil.copytree(machine.clone / folder, other.clone / folder)
    for label in ("genesis", "weights", "report"):
        assert (machine.clone / re.search(rf"(?m)^{label} +/([^\s:]+)", text)[1]).stat().st_uid == USER


def test_printed_commands_verify_the_proof_here_and_elsewhere(honest):
    a, _, c, _ = honest
    carry_results(a, c, text := a.run(RESULTS))
    assert "e equivocated" in c.run(printed(text, "verify-evidence"))
    assert c.run("sha256sum files/results-1/model.safetensors").split()[0] in text
    assert "e equivocated" in a.run(printed(a.run("scripts/lan status"), "verify-evidence"))
    (proof,) = (proof for one in a.get(f"{DASHBOARD}/status?headlines")["headlines"] for proof in one["proofs"])
    assert "e equivocated" in a.run(f"scripts/lan {proof['check']}")


def test_files_of_the_home_can_be_read_and_edited(honest):
    d = honest[-1]
    d.run("scripts/lan p2pnode report /home/node && scripts/lan show report.html > report.html")
    (stored,) = d.folder.glob("data/volumes/*/_data/report.html")
    assert sha256((d.clone / "report.html").read_bytes()).digest() == sha256(stored.read_bytes()).digest()
    before = d.run("scripts/lan show node.toml")
    d.run(f"{STOP}VISUAL='sed -i 1i#edited' {EDIT}")
    assert stored.with_name("node.toml").read_text() == f"#edited\n{before}"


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
    assert not e.as_root("docker", "ps", "--all", "--quiet"), "its container would start again after a reboot"
    e.run(STOP)


@pytest.fixture(scope="module")
def studied(stopped):
    """The folder of each machine after a study, during which the engine of c restarts. e works in another folder."""
    folders = {machine: machine.clone / "files" for machine in stopped.values()}
    for folder in folders.values():
        (folder / "requirements.txt").write_text("-r base.txt\r\np2pnode>=1\r\n", encoding="utf-16")
        (folder / "base.txt").write_text(f"pandas\n./{write_wheel(folder, 'own_tool', '1').name}\n")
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


def test_link_in_the_requirements_reads_no_file_of_the_machine(machines, studied):
    b = machines["b"]
    (b.clone / "private.txt").write_text("a private line\n")
    b.run("mv files/base.txt .; ln -s $PWD/private.txt files/base.txt")
    text = b.run(START, code=2)
    b.run("mv base.txt files")
    assert "base.txt leads out" in text
    assert "a private line" not in text


def has_ended_well(status):
    return status["script_state"] == "finished"


def test_doctor_names_the_command_for_a_new_address(machines, studied):
    a, c = machines["a"], machines["c"]
    for machine in studied:
        machine.status(has_ended_well)
    c.cut_power()
    c.address = "192.168.1.22"
    c.boot()
    c.status(has_finished)
    command = printed(c.run(f"{DOCTOR} || true"), "members address")
    assert f"scripts/lan members address {command.split()[-1]}" in spans(PAGE)
    for machine in studied:
        assert f"to {c.address}:" in machine.run(command)
    assert re.search("good +peer c +linked", a.run(DOCTOR))


@pytest.fixture(scope="module")
def second(machines, studied):
    """The machines while their second study pauses. The script of d cannot save its model."""
    for folder in studied.values():
        (folder / "pause").touch()
    (studied[machines["d"]] / "train.py").write_text(SCRIPT.replace('"model.pt"', '"missing/model.pt"'))
    first, *others = machines.values()
    proposing = first.start(PROPOSE, ANSWERS)
    proposing.shows(f"`{APPROVE.strip().replace('scripts/lan', 'p2pnode')} HOME`")
    print(*all_end([proposing, *(machine.start(APPROVE, ANSWERS) for machine in others)]), sep="====\n")
    first.status(lambda status: status["step"] >= 3)
    return machines


def test_healthy_study_is_not_interrupted(second):
    a = second["a"]
    before = a.container()["State"]["StartedAt"]
    assert "already runs" in a.run(START)
    for command in (REPEAT, PROPOSE):
        assert "has not finished its study" in a.run(command, code=2)
    assert a.container()["State"]["StartedAt"] == before


def test_script_that_fails_in_its_first_step_is_not_called_started(second, studied):
    b = second["b"]
    (studied[b] / "train.py").write_text(SCRIPT.replace("model(x)", "modle(x)"))
    text = b.run(STOP + START, code=1)
    (studied[b] / "train.py").write_text(SCRIPT)
    assert re.search("(?m)^started", b.run(START))
    assert 'File "/files/train.py"' in text
    assert not re.search("(?m)^started", text)


@pytest.fixture(scope="module")
def remaining(second, studied):
    """The four machines that have removed e, and finished the second study."""
    a, *others, e = second.values()
    text = a.run(REMOVE)
    for machine in others[: int(re.search(r"(\d) more must approve", text)[1])]:
        machine.run(printed(text, "members approve"))
    for folder in studied.values():
        (folder / "pause").unlink()
    e.status(lambda status: status["run_state"] == "removed")
    for machine in (a, *others):
        machine.status(lambda status: status["script_state"] in ("finished", "failed"))
    return a, *others


def test_start_runs_a_script_that_has_failed_after_its_training(remaining, studied):
    d = remaining[-1]
    assert not re.search("(?m)^started", d.run(START, code=1))
    (studied[d] / "train.py").write_text(SCRIPT)
    assert re.search("(?m)^started", d.run(START))
    assert (studied[d] / "ends.txt").read_text() == "ended " * 2


def test_models_of_both_studies_verify_elsewhere(remaining):
    a, _, c, _ = remaining
    for option, members in (("", 4), ("--run 2", 5)):
        carry_results(a, c, text := a.run(f"{RESULTS.strip()} {option}"))
        assert re.search(rf"signed +by \d of {members} members", c.run(printed(text, "verify-model")))


def test_reboot_changes_no_byte_in_the_folders(remaining, studied):
    def contents():
        return {file: file.read_bytes() for folder in studied.values() for file in folder.rglob("*") if file.is_file()}

    for machine in studied:
        machine.status(has_ended_well)
    before = contents()
    for machine in studied:
        machine.cut_power()
        machine.boot()
    remaining[-1].run(START)  # As the page says, this engine does not start a container with a GPU by itself.
    for machine in studied:
        machine.status(has_ended_well)
    assert contents() == before


def test_printed_command_runs_a_finished_script_once_more(remaining, studied):
    a = remaining[0]
    assert printed(a.run("scripts/lan logs"), "run /home/node --").endswith(REPEAT.partition("start")[2])
    a.run(REPEAT)
    a.status(has_ended_well)
    assert (studied[a] / "ends.txt").read_text() == "ended " * 3


def test_command_that_needs_the_home_pauses_the_node(remaining):
    a = remaining[0]
    assert "deleted run 1" in a.run("scripts/lan p2pnode runs /home/node --delete 1")
    a.status(has_ended_well)


def test_updated_clone_runs_the_updated_code(machines, studied):
    a = machines["a"]
    source = a.clone / "p2pnode/version.py"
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
