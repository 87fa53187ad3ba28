import os
import shutil
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn

from p2pnode.cli.draft.continuation import start_notes
from p2pnode.cli.found import founding
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.loop.environment import HOME
from p2pnode.node.endings.record import write_record
from p2pnode.node.repetition import repeated_sum
from p2pnode.sitedata.site import read_metadata
from p2pnode.storage.homes.kept_models import model_file
from p2pnode.storage.homes.model_record import Ending, ModelRecord
from p2pnode.storage.homes.run_changes import replace_genesis
from p2pnode.storage.homes.runs import Runs
from p2pnode.training.parameters import weights
from tests.consortium import short_names
from tests.continued import add_rows, homes_in, places, table_of, task_of, train
from tests.loopback import PATIENCE_S
from tests.quotations import assert_quoted

pytestmark = pytest.mark.long


TASK = """
import torch, p2pnode
from torch import nn
x = 50 + 10 * torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
class Own(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("projection", torch.randn(4, 4))
        self.body, self.head = nn.Linear(4, 4), nn.Linear(4, 1)
    def forward(self, x): return self.head(self.body(x @ self.projection))
task = p2pnode.task(Own, (x, x[:, :1] / 50), nn.MSELoss(), metric=lambda a, b: -(a - b).abs().mean(), PERSONAL)
"""


class Proposed(Exception):
    pass


@pytest.fixture
def trained(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*options):
        code, _, err = call("init", "net", *places(), "--recipe=consensus", "--steps=2", "--no-compare", *options)
        assert code == 0, err
        train(homes := homes_in(tmp_path / "net"))
        return homes

    return run


@pytest.fixture
def tables(trained, tmp_path):
    files = [f"--table={add_rows(tmp_path / f'{seed}.csv', seed, 200)}" for seed in (1, 2)]
    return trained(*files, "--target=ill", "--ignore=days", "--keep-best")


@pytest.fixture
def propose(call, monkeypatch):
    """The terms that a home would offer."""

    def stop(applicant, terms, *_, **__):
        applicant.keep_offer()
        raise Proposed(terms)

    def run(home, *options):
        with pytest.raises(Proposed) as ended:
            pytest.fail(call("next", "propose", home.path, *options)[2])
        return ended.value.args[0]

    monkeypatch.setattr(founding, "serve_terms", stop)
    return run


def install(terms, proposer):
    [start] = proposer.founding.rglob(proposer.start.name)
    replace_genesis(proposer, terms.draft, start)


def codes(home, terms):
    return [note.code for note in start_notes(home, terms)]


def test_next_run_begins_with_the_certified_model_and_learns_the_new_rows(tables, forks, tmp_path, propose):
    a, b = tables
    certified, scaler = weights.read(a.model)[0], read_metadata(weights.read(a.model)[1], a.model)[1]
    for seed, home in enumerate(tables, 3):
        add_rows(table_of(home), seed, 1000, cause="y", shift=0.2)
    with forks.within(tmp_path) as start:
        proposer = start("next", "propose", a.path, "--continue", "--steps=6")
        approver = start("next", "approve", b.path, "--yes")
        assert len(short_names(approver, proposer)) == 1
    assert "continues the certified model of run 1" in approver.err
    assert f"p2pnode run {b.path}" in approver.out
    task = task_of(b)
    torch.testing.assert_close(task.model(0).state_dict(), certified, rtol=0, atol=0)
    assert task.site.scaler == scaler
    before = task.score(task.model(0)).values.mean()
    train(tables)
    assert a.model.read_bytes() == b.model.read_bytes()
    after = task.score(weights.load_weights(task.model(0), weights.read(b.model)[0], b.model)).values.mean()
    assert before < 0.65 < 0.75 < after

    anew = propose(a, "--seed=1")
    assert (anew.draft.training.model, anew.start_bytes, anew.draft.training.opens) == (None, 0, True)
    assert "model of run 2" in start_notes(b, propose(a, "--continue"))[0].text


def test_owner_learns_whether_the_start_is_its_own_model(tables, propose, call, rejected, tmp_path):
    a, b = tables
    assert call("export", a.path, "m")[0] == 0
    terms = propose(a, "--start=m")
    assert codes(b, terms) == ["start.certified"]

    def masked(terms, **model):
        draft = terms.draft
        training = draft.training.model_copy(update={"model": draft.training.model.model_copy(update=model)})
        recipe = draft.recipe.model_copy(update={"secure_aggregation": True})
        return replace(terms, draft=draft.model_copy(update={"training": training, "recipe": recipe}))

    assert codes(b, masked(terms)) == ["start.certified"]
    assert codes(Home(tmp_path / "new"), masked(terms)) == ["start.chosen"]
    narrow = terms.draft.training.scaling.model_copy(update={"scale": (1e-3, 1e-3)})
    assert codes(b, masked(terms, scaling=narrow)) == codes(b, masked(terms, scaling=None)) == ["start.chosen"]
    tensors, metadata = weights.read(a.model)
    weights.write_tensors(tmp_path / "m", tensors | {"0.bias": tensors["0.bias"] + 1}, metadata)
    assert codes(b, masked(propose(a, "--start=m"))) == ["start.chosen"]

    for options, cause in (
        (["--start=m"], "--start names other initial weights"),
        (["--model=mlp"], "--continue: the model of run 1: it is a linear model"),
        (["--task=digits"], "--continue: the model of run 1: it is a model of tables, not of digits"),
    ):
        assert cause in rejected("next", "propose", a.path, "--continue", *options)
    shutil.copy(tmp_path / "m", a.model)
    assert "let another member propose" in rejected("next", "propose", a.path, "--continue")
    a.model_certificate.unlink()
    assert "certificate is missing" in rejected("next", "propose", a.path, "--continue")
    a.result.unlink()
    assert "has no certified model" in rejected("next", "propose", a.path, "--continue")


SCRIPT = """
import torch, p2pnode
from safetensors.torch import load_model
from torch import nn
model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
model.name_or_path = "pretrained"
load_model(model, "pretrained/model.safetensors")
x, sgd = torch.randn(64, 4), torch.optim.SGD(model.parameters(), 0.05)
loss = lambda model: (model(x) - x[:, :1]).square().mean()
with p2pnode.attach(model, sgd, personal="2", evaluate=lambda model: {"loss": loss(model)}) as network:
    while not network.finished:
        loss(model).backward(), sgd.step(), sgd.zero_grad()
"""


def test_script_goes_on_from_a_kept_model_whose_own_layers_stay_at_the_site(
    call, propose, rejected, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "pretrained").mkdir()
    initial = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).state_dict()
    weights.write_tensors(tmp_path / "pretrained/model.safetensors", initial, {})
    options = "--recipe=consensus", "--steps=3", "--public-weights"
    assert call("init", "net", *places(), *options, "--", sys.executable, "train.py")[0] == 0
    a, b = homes = homes_in(tmp_path / "net")
    assert Genesis.load(a.genesis).rollback
    nodes = [subprocess.Popen([sys.executable, "train.py"], env=os.environ | {HOME: str(one.path)}) for one in homes]
    assert [node.wait(PATIENCE_S) for node in nodes] == [0, 0]
    terms = propose(a, "--kept=2")
    assert (codes(b, terms), terms.draft.rollback) == (["start.kept"], True)
    assert_quoted("docs/operate/recover.md", "kept too", f"note {start_notes(b, terms)[0].message} [start.kept]")
    [offered] = (file for file in a.founding.rglob("*.safetensors"))
    start, kept = (weights.read(file)[0] for file in (offered, model_file(a, 2)))
    for name, is_exchanged in ("0.weight", True), ("1.weight", True), ("1.running_mean", False):
        assert (start[name].equal(kept[name]), start[name].equal(initial[name])) == (is_exchanged, not is_exchanged)
    assert not {"2.weight", "2.bias"} & start.keys()
    for file in a.path.rglob(a.start.name):
        file.unlink()
    assert "would leave it" in rejected("next", "propose", a.path, "--kept=2")


def test_built_in_task_keeps_a_given_start_but_no_continued_one(trained, propose, rejected, call):
    a, b = trained("--task=regression", "--lr=0.05")
    assert call("export", a.path, "m")[0] == 0
    continued = propose(a, "--continue")
    assert codes(b, continued) == ["start.certified"]
    write_record(b, Genesis.load(b.genesis), state="failed", cause="training diverged. Remedy: lower the rate")
    [note] = start_notes(b, continued)
    assert (note.verdict, note.text.rpartition(". ")[2]) == ("note", "That run has failed: training diverged")
    assert "run 1 has failed: training diverged" in rejected("next", "propose", b.path, "--continue")
    install(continued, a)
    torch.testing.assert_close(task_of(a).model(0).state_dict(), weights.read(b.model)[0], rtol=0, atol=0)
    assert propose(a, "--seed=1").draft.training.model is None
    install(propose(a, "--start=m", "--seed=1"), a)
    assert propose(a, "--seed=2").draft.training.model == continued.draft.training.model


def test_own_task_keeps_its_statistics_and_random_constants(trained, propose, rejected, tmp_path):
    (tmp_path / "own.py").write_text(TASK.replace("PERSONAL", ""), encoding="utf-8")
    a, b = trained("--task=own.py:task", "--standardize", "--lr=0.001")
    task = task_of(a)
    inputs = task.test.take(torch.arange(8))[0]
    expected = weights.load_weights(task.model(0), weights.read(a.model)[0], a.model)(inputs)
    assert "scale its columns in another way" in rejected("next", "propose", a.path, "--continue", "--no-standardize")
    terms = propose(a, "--continue", "--seed=1")
    assert codes(b, terms) == ["start.certified"]
    install(terms, a)
    task = task_of(a)
    assert not Genesis.load(a.genesis).training.opens
    assert torch.equal(task.model(1)(task.test.take(torch.arange(8))[0]), expected)


def test_personal_layers_do_not_leave_the_site(trained, propose, rejected, call, tmp_path):
    (tmp_path / "own.py").write_text(TASK.replace("PERSONAL", 'personal="head"'), encoding="utf-8")
    a, _ = trained("--task=own.py:task", "--standardize", "--lr=0.001")
    assert "each site has its own head." in rejected("next", "propose", a.path, "--continue")
    assert call("export", a.path, "m")[0] == 0
    install(propose(a, "--start=m"), a)
    start, exported = (weights.read(file)[0] for file in (a.start, tmp_path / "m"))
    torch.testing.assert_close(start, {name: each for name, each in exported.items() if not name.startswith("head.")})


@pytest.mark.parametrize(("best", "waits"), [(1, True), (2, False), (None, True)])
def test_masked_run_repeats_the_sum_if_the_earlier_one_trained_on_from_its_start(
    call, tmp_path, monkeypatch, propose, best, waits
):
    monkeypatch.chdir(tmp_path)
    files = [f"--table={add_rows(tmp_path / f'{seed}.csv', seed, 200)}" for seed in (1, 2, 3)]
    options = "--target=ill", "--ignore=days", "--keep-best", "--steps=2", "--no-compare", "--secure-aggregation"
    assert call("init", "net", *places("abc"), *files, *options)[0] == 0
    train(homes := homes_in(tmp_path / "net", "abc"))
    for home in homes:
        ending = Ending(round=2 if best is None else best, is_chosen=best is not None)
        ModelRecord.load(home).model_copy(update={"ending": ending}).save(home)
    terms = propose(homes[0], "--continue")
    assert codes(homes[1], terms) == ["start.certified"]
    assert [repeated_sum(Runs(home), terms.draft, ()) for home in homes[:2]] == [[*"abc"] if waits else None] * 2


def test_masked_fit_by_newton_goes_on_with_few_other_sites_only_without_masks(
    call, tmp_path, monkeypatch, propose, rejected
):
    """At the fitted model the gradients add up to 0, so the next sum would be the newcomer's."""
    monkeypatch.chdir(tmp_path)
    files = [f"--table={add_rows(tmp_path / f'{seed}.csv', seed, 200)}" for seed in (1, 2, 3)]
    options = "--target=ill", "--ignore=days", "--no-compare", "--secure-aggregation"
    assert call("init", "net", *places("abc"), *files, *options)[0] == 0
    train(homes := homes_in(tmp_path / "net", "abc"))
    for more in ["--continue"], ["--continue", "--no-newton"], []:
        assert "[masks.same-start]" in rejected("next", "propose", homes[0].path, "--add=d", *more)
    assert "[masks.same-start]" in rejected("members", "invite", homes[0].path, "--site=d", "--steps=+50")
    for more in ["--add=d,e,f"], ["--add=d", "--no-secure-aggregation"], []:
        assert codes(homes[1], propose(homes[0], "--continue", *more)) == ["start.certified"]
