"""The founder of a network reads the warnings that its script would get, before any site is invited."""

import json
import sys
from itertools import product
from pathlib import Path

import pytest
import torch

import p2pnode
from p2pnode.cli.draft import scripts
from p2pnode.cli.found import founding
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop import environment
from p2pnode.loop.probing.description import FILE, Description
from p2pnode.loop.probing.foresight import foresee
from p2pnode.storage.start_file import StartFile
from tests.loops import EXACT, codes_of, homes_for

pytestmark = pytest.mark.long

MODEL = {"parameters": 100, "layout": 64 * "a", "start": 64 * "b"}
SCRIPT = ("--", sys.executable, "train.py")
PLACES = [f"--address={name}=127.0.0.1:{7001 + number}" for number, name in enumerate("abc")]


class Offered(Exception):
    pass


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Returns the fields of the script's description, which a test may change. No process is started."""
    fields = {"model": MODEL, "personal": None, "steps": 3000, "sharded": False}

    def stop(_, terms, *__, **___):
        raise Offered(terms.draft)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(scripts, "describe", lambda *_: (Description(**fields), StartFile.of([b"weights"], tmp_path)))
    monkeypatch.setattr(founding, "serve_terms", stop)
    return fields


@pytest.fixture
def offer(call, capsys):
    def run(*words):
        """Returns the offered genesis, and what the command has printed before the first invitation."""
        with pytest.raises(Offered) as ended:
            pytest.fail(call(*words)[2])
        return ended.value.args[0], " ".join(capsys.readouterr().err.split())

    return run


def test_each_founding_command_names_the_steps_that_it_cuts_off(script, call, offer):
    told = [call("init", "net", *PLACES, "--steps=50", *SCRIPT)[2]]
    told += [call("genesis", "new", "net/a/card.json", "net/b/card.json", "--steps=50", *SCRIPT)[2]]
    told += [offer("invite", "own", "--site=b", "--address=127.0.0.1:7009", "--steps=50", *SCRIPT)[1]]
    told += [offer("next", "propose", "net/a", "--steps=50", "--seed=1", *SCRIPT)[1]]
    for text in (" ".join(one.split()) for one in told):
        assert "the script plans 3000 optimizer steps, but the network ends after 500. " in text
        assert "--steps 300 [attach.too-few-rounds]" in text


@pytest.mark.parametrize(
    ("fields", "options", "code"),
    [
        ({"steps": 400}, ["--steps=50"], "attach.loop-ended-early"),
        ({"wishes": {"keep_best": True}}, ["--recipe=trimmed"], "attach.best-not-kept"),
        ({"wishes": {"patience": 50}}, ["--score-every=0"], "attach.no-early-stopping"),
        ({}, ["--average-samples=100"], "attach.samples-unknown"),
        ({"has_shards": True}, ["--overlap"], "attach.no-overlap"),
        ({"balanced": True}, ["--recipe=trimmed"], "attach.class-shares-unknown"),
        ({"has_data": False}, ["--standardize"], "data.missing"),
    ],
)
def test_conflict_is_told_only_if_both_its_sides_are_there(script, call, fields, options, code):
    script |= fields
    status, _, err = call("init", "with", *PLACES, *options, *SCRIPT)
    assert (status, f"[{code}]" in err) == (0, True), err
    status, _, err = call("init", "without", *PLACES, *SCRIPT)
    assert (status, "[attach." in err or "[data." in err) == (0, False), err


def test_network_without_steps_has_room_for_exactly_the_steps_of_its_script(script, call):
    variants = [[], ["--local-steps=7"], ["--overlap"], ["--recipe=trimmed"], ["--recipe=trimmed", "--local-steps=7"]]
    for number, (steps, options) in enumerate(product((1, 10, 3001), variants)):
        script["steps"] = steps
        status, _, err = call("init", f"net{number}", *PLACES, *options, *SCRIPT)
        assert (status, "[attach." in err) == (0, False), err
        genesis = Genesis.load(Home(Path(f"net{number}/a")).genesis)
        assert 0 <= genesis.training.steps * genesis.resolved_recipe.local_steps - steps < 10


@pytest.mark.parametrize(("options", "steps", "rounds"), [([], 6000, 300), (["--local-steps=5"], 3000, 600)])
def test_next_network_of_a_remembered_script_still_takes_all_its_steps(script, call, offer, options, steps, rounds):
    assert call("init", "net", *PLACES, *SCRIPT)[0] == 0
    script["steps"] = steps
    draft, told = offer("next", "propose", "net/a", "--seed=1", *options)
    assert (draft.training.steps, draft.training.loop_rounds, "[attach." in told) == (rounds, rounds, False)


@pytest.mark.parametrize(
    ("steps", "training", "dtype"),
    [(30, {}, torch.float32), (5, {}, torch.float64), (30, {"loop_rounds": 3}, torch.float32)],
)
def test_probe_foresees_what_the_running_script_is_told(tmp_path, monkeypatch, steps, training, dtype):
    model = torch.nn.Linear(2, 1, dtype=dtype)
    [home] = homes_for(model, tmp_path / "net", training=training | {"average_samples": 5}, **EXACT)

    def train():
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with p2pnode.attach(model, optimizer, home.path, steps=steps, keep_best=True, samples=steps % 2 or None) as net:
            for _ in range(steps):
                if not net.finished:
                    optimizer.zero_grad()
                    model(torch.ones(2, dtype=dtype)).square().sum().backward()
                    optimizer.step()

    with monkeypatch.context() as probing, pytest.raises(SystemExit):  # noqa: PT012
        probing.setenv(environment.PROBE, "0")
        probing.setenv(environment.HOME, str(tmp_path))
        train()
    found = Description(**json.loads((tmp_path / FILE).read_text()))
    foreseen = foresee(found, Genesis.load(home.genesis), NodeConfig.load(home.config), home.config)
    train()
    assert sorted(one.code for one in foreseen) == sorted(codes_of(home))
