"""Every site's script gets the values of the genesis, or the site is refused. A proposal shows what changes."""

import json
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn

import p2pnode
from p2pnode.cli.draft import scripts
from p2pnode.cli.found import founding
from p2pnode.config import script_settings
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.loop import environment
from p2pnode.loop.probing.description import REFUSAL, Description
from p2pnode.loop.shared_settings import require_same_at_all_ranks
from p2pnode.node.membership.founding.terms import changes
from p2pnode.storage.start_file import StartFile
from tests.consortium import short_names
from tests.loopback import free_ports
from tests.loops import Loop, a_model, homes_for
from tests.raising import raises

STATED = {"lr": 0.03, "epochs": 2, "optimizer": "sgd", "nesterov": True}


@pytest.fixture(autouse=True)
def nothing_read(monkeypatch):
    monkeypatch.setattr(script_settings, "read", {})
    monkeypatch.delenv(environment.HOME, raising=False)


@pytest.fixture
def home(tmp_path):
    return homes_for(a_model(), tmp_path, training={"setting": STATED})[0]


def read_all(**home):
    return {
        "lr": p2pnode.setting("lr", np.float64(0.5), **home),
        "epochs": p2pnode.setting("epochs", 9, choices=range(10), **home),
        "optimizer": p2pnode.setting("optimizer", "adam", choices={"adam": 0, "sgd": 1}, **home),
        "nesterov": p2pnode.setting("nesterov", False, **home),
    }


def test_script_gets_the_values_of_its_home_and_else_its_defaults(home, monkeypatch):
    monkeypatch.setenv(environment.SETTINGS, '{"lr": 7.0}')  # It counts only in a probe.
    assert read_all() == {"lr": 0.5, "epochs": 9, "optimizer": "adam", "nesterov": False}
    assert read_all(home=home.path) == STATED
    monkeypatch.setenv(environment.HOME, str(home.path))
    assert read_all() == STATED
    assert p2pnode.setting("unknown", 3) == 3
    assert repr(p2pnode.setting("epochs", 0.5)) == "2.0"


def test_probe_gets_the_chosen_values_and_passes_a_refusal_on(home, tmp_path, monkeypatch):
    (probed := tmp_path / "probe").mkdir()
    for name, value in ((environment.PROBE, "0"), (environment.HOME, probed), (environment.SETTINGS, '{"lr": 7}')):
        monkeypatch.setenv(name, str(value))
    assert p2pnode.setting("lr", 0.5, home=home.path) == 7
    with raises("setting.wrong-type"):
        p2pnode.setting("lr", True)
    assert json.loads((probed / REFUSAL).read_text())["code"] == "setting.wrong-type"


@pytest.mark.parametrize(
    ("name", "default", "choices", "code"),
    [
        ("lr", 1, None, "wrong-type"),
        ("nesterov", 1, None, "wrong-type"),
        ("optimizer", 0.1, None, "wrong-type"),
        ("optimizer", "adam", None, "no-choices"),
        ("optimizer", "adam", "adam,sgd", "no-choices"),
        ("optimizer", "adam", ["adam"], "not-a-choice"),
        ("epochs", 1, range(2), "not-a-choice"),
        ("data", "/srv/ward", ["/srv/ward"], "invalid"),
        ("limit", None, None, "invalid"),
        ("limit", float("inf"), None, "invalid"),
        ("limit", 2**63, None, "invalid"),
        ("two words", 1, None, "invalid"),
    ],
)
def test_script_gets_no_value_that_it_has_not_provided_for(home, name, default, choices, code):
    with raises(f"setting.{code}") as refused:
        p2pnode.setting(name, default, choices=choices, home=home.path)
    assert "ward" not in str(refused.value)


def test_site_trains_only_after_it_has_read_every_value(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path, rounds=1, training={"setting": {"lr": 0.03}})

    def train():
        loop = Loop(model)
        with p2pnode.attach(loop.model, loop.optimizer, home.path) as network:
            while not network.finished:
                loop.loss().backward()
                loop.optimizer.step()
        return network.round

    with raises("setting.unread", match="lr=0.03"):
        train()
    with raises("setting.unread"):
        p2pnode.fit(a_model(), (np.ones((40, 4), np.float32), np.ones((40, 1), np.float32)), nn.MSELoss(), home.path)
    p2pnode.setting("lr", 0.5)  # without the home
    with raises("setting.unread", match="home="):
        train()
    p2pnode.setting("lr", 0.5, home=home.path)
    assert train() == 1


def test_rank_without_the_genesis_is_refused(home, tmp_path):
    sent = []
    p2pnode.setting("lr", 0.5, home=home.path)
    require_same_at_all_ranks(SimpleNamespace(numbers=lambda *own: sent.extend(own) or sent, all=bool))
    other = SimpleNamespace(numbers=lambda *_: sent, all=bool, rank=1)
    require_same_at_all_ranks(other)
    p2pnode.setting("lr", 0.5, home=tmp_path / "absent")
    with raises("setting.ranks-differ", match="Rank 1 has lr=0.5"):
        require_same_at_all_ranks(other)


def test_genesis_takes_only_plain_values_and_each_change_is_shown(home):
    """A proposer may write the genesis by hand."""
    before, chance = Genesis.load(home.genesis), random.Random(0)
    plain = [True, False, 3, -7, 2.5, 1e-9, "sgd", "top-k_2"]
    others = ["a/b", "..", "a.py", "~", "$HOME", "a b", "a\n", "-x", "", "a" * 41, None, [1], {"a": 1}, 9**400, np.inf]
    for _ in range(150):
        name = chance.choice(["lr", "columns", "aliases", "model", "a.b", "a\n", "", "é"])
        values, value = before.model_dump(), chance.choice(plain if (is_plain := chance.random() < 0.5) else others)
        values["training"]["setting"] = STATED | {name: value}
        try:
            after = Genesis.checked(values, "the offer")
        except ConfigError:
            assert not (is_plain and name.isascii() and name.isalpha())
            continue
        assert (is_plain, name.isalpha(), after.network != before.network) == (True, True, True)
        assert changes(before, after) == [f"training.setting.{name}: {STATED.get(name, 'unset')} → {value}"]
        assert Genesis.checked(json.loads(after.text), "its file").text == after.text
        assert script_settings.parse(script_settings.as_text(after.training.setting)) == after.training.setting


def test_genesis_without_settings_does_not_mention_them(tmp_path):
    assert "setting" not in homes_for(a_model(), tmp_path)[0].genesis.read_text()


PLACES = [f"--address={name}=127.0.0.1:{7001 + number}" for number, name in enumerate("ab")]
SCRIPT = ("--", "python", "train.py")


class Offered(Exception):
    pass


@pytest.fixture
def defaults(tmp_path, monkeypatch):
    """Returns the defaults of a script, which a test may change. No process is started."""
    values, model = {"lr": 0.01, "epochs": 3}, {"parameters": 100, "layout": 64 * "a", "start": 64 * "b"}

    def describe(*_):
        return Description(model, None, 30, False, defaults=values), StartFile.of([b"weights"], tmp_path)

    def stop(_, terms, *__, **___):
        raise Offered(terms.draft.training.setting)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(scripts, "describe", describe)
    monkeypatch.setattr(founding, "serve_terms", stop)
    return values


@pytest.fixture
def rejected(call):
    def run(*words):
        status, _, err = call(*words)
        assert status == 2
        return " ".join(err.split())

    return run


@pytest.mark.long
def test_proposal_keeps_and_changes_settings_by_name_and_says_what_does_not_travel(defaults, call, rejected, capsys):
    def proposed(*words):
        with pytest.raises(Offered) as ended:
            pytest.fail(call("next", "propose", "net/a", *words)[2])
        return ended.value.args[0], " ".join(capsys.readouterr().err.split())

    assert call("init", "net", *PLACES, "--setting=epochs=5", *SCRIPT)[0] == 0
    values, told = proposed("--setting", "lr=2", "--setting", "lr=1")
    assert repr(values) == "{'epochs': 5, 'lr': 1.0}"
    assert "changes training.setting.lr: 0.01 → 1.0 " in told
    assert "script epochs=5, lr=1.0 " in told
    assert "all sites keep epochs=5 from the last run" in told
    values, told = proposed(*SCRIPT)
    assert (values, "[setting." in told) == (defaults, False)
    assert "[setting.own-arguments]" in proposed(*SCRIPT, "0.03")[1]
    refusal = rejected("next", "propose", "net/a", "--setting=epochs=5", *SCRIPT, "0.03")
    assert "arguments are no part of it. Remedy: change an option, such as --setting" in refusal
    del defaults["epochs"]
    assert "reads lr before it joins, and not epochs" in rejected("next", "propose", "net/a")


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--setting=rate=1", *SCRIPT], "the script reads lr, epochs before it joins, and not rate"),
        (["--setting=lr", *SCRIPT], "--setting lr: it is no name with a plain value"),
        (["--setting=lr=/srv/ward", *SCRIPT], "it is no name with a plain value"),
        (["--setting=lr=1"], "--setting lr=1: only a script reads it"),
        (["--lr=1", *SCRIPT], "--setting NAME=VALUE"),
    ],
)
def test_setting_that_would_have_no_effect_is_refused(defaults, rejected, words, text):
    assert text in rejected("init", "net", *PLACES, *words)
    assert not Path("net").exists()


TRAIN = """
import os, sys, torch, p2pnode
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), p2pnode.setting("lr", float(sys.argv[1])))
with p2pnode.attach(model, optimizer, steps=10) as network:
    while not network.finished:
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
with open(os.environ["P2PNODE_HOME"] + ".rate", "w") as file:
    file.write(str(optimizer.param_groups[0]["lr"]))
"""


@pytest.mark.nightly
def test_new_learning_rate_is_a_new_experiment_and_reaches_the_partner(tmp_path, forks, warm):
    (tmp_path / "train.py").write_text(TRAIN)
    places = [f"--address={name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)]
    script = "--", sys.executable, "train.py"
    with forks.within(tmp_path) as start:
        start("init", "net", *places, *script, "0.0125", "secret-of-a").ends()
        approver = start("next", "approve", "net/b", "--yes", *script, "0.5")
        short_names(start("next", "propose", "net/a", "--setting", "lr=0.0375"), approver)
        assert "training.setting.lr: 0.0125 → 0.0375" in approver.err
        assert "secret" not in Home(tmp_path / "net/b").genesis.read_text()
        for node in [start("run", f"net/{name}") for name in "ab"]:
            node.ends()
    assert [(tmp_path / f"net/{name}.rate").read_text() for name in "ab"] == ["0.0375"] * 2


@pytest.mark.nightly
def test_experiment_trains_a_script_with_each_value(tmp_path, forks, warm):
    (tmp_path / "train.py").write_text(TRAIN + 'network.report(loss=optimizer.param_groups[0]["lr"])\n')
    base = f'script = "{sys.executable} train.py 0.5"\nnodes = 1'
    (tmp_path / "x.toml").write_text(f'name = "x"\n[base]\n{base}\n[grid]\nsetting.lr = [0.0125, 0.0375]\n')
    with forks.within(tmp_path) as start:
        cells = json.loads(start("experiment", "x.toml", "--json").ends(patience_s=600).out)["cells"]
    assert [(cell["setting.lr"], cell["loss"]["mean"]) for cell in cells] == [("0.0125", 0.0125), ("0.0375", 0.0375)]
