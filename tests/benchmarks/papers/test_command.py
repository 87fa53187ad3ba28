import inspect
import json
import shutil
from pkgutil import resolve_name

import pytest
from typer.testing import CliRunner

from benchmarks.app import app
from benchmarks.papers import command
from benchmarks.papers.claims import judge, selected
from benchmarks.papers.runs import FOLDER, ROOT, Paper, settings_of
from p2pnode.errors import ConfigError
from tests.quotations import assert_quoted

pytestmark = pytest.mark.nightly

FILES = sorted(FOLDER.glob("*.toml"))


def papers(*arguments):
    result = CliRunner().invoke(app, ["papers", *map(str, arguments)], catch_exceptions=False)
    return result.exit_code, result.stdout


def test_the_page_has_each_of_the_18_papers():
    page = (ROOT / "docs/papers.md").read_text()
    claims = {file.stem: Paper.read(file).claim for file in FILES}
    assert len({claim.paper for claim in claims.values()}) == 18
    for name, claim in claims.items():
        assert f"arxiv.org/abs/{claim.paper}" in page
        assert f"`scripts/bench papers {name}`" in page


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_each_file_can_run_and_its_criteria_find_their_trials(file, tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    paper = Paper.read(file)
    if paper.benchmark is not None:
        inspect.signature(resolve_name(paper.benchmark.function)).bind(1, None, **paper.benchmark.arguments)
        assert len(paper.benchmark.seeds) == 3
        return
    planned = [settings_of(trial) for trial in paper.experiment(tmp_path).trials]
    assert len({one["seed"] for one in planned}) == 3
    for criterion in paper.claim.criteria:
        assert criterion.measure in ("accuracy", "distance", "loss")
        assert judge(criterion, [one | {criterion.measure: 1.0} for one in planned]).lowest in (0, 1)
    for selection in paper.claim.curve.lines.values():
        assert selected(planned, selection)


def test_a_claim_is_shown_with_its_mechanism_and_not_without(tmp_path, monkeypatch):
    code, out = papers("multi-bulyan", "momentum", "--seed", 7, "--out", tmp_path)
    assert code == 1
    assert "1 of 2 claims are shown.\nNot run, for want of data: momentum." in out
    assert {file.name for file in tmp_path.iterdir()} == {"multi-bulyan.json", "papers.png"}

    (folder := tmp_path / "files").mkdir()
    file = folder / "multi-bulyan.toml"
    shutil.copy(FOLDER / file.name, file)
    file.write_text(file.read_text().replace('"multi-krum"', '"multi-krum=2"'))
    monkeypatch.setattr(command, "FOLDER", folder)
    code, out = papers("--seed", 7, "--out", tmp_path, "--json")
    verdict = json.loads(out)
    assert (code, verdict["verdict"], verdict["seeds"]) == (1, "not shown", [7])
    assert [figure["holds"] for figure in verdict["figures"]] == [False, True, True, True, True, True]


def test_the_page_quotes_the_output(tmp_path):
    code, out = papers("elimination", "--seed", 7, "--out", tmp_path)
    assert code == 0
    assert_quoted("docs/papers.md", "comparative elimination", out, r" to \S+|, \d+")


def test_a_trial_that_fails_shows_nothing(tmp_path, monkeypatch):
    text = (FOLDER / "multi-bulyan.toml").read_text()
    (tmp_path / "diverges.toml").write_text(text.replace("lr = 0.2", "lr = 1e6"))
    monkeypatch.setattr(command, "FOLDER", tmp_path)
    code, out = papers("--seed", 7, "--out", tmp_path, "--json")
    assert (code, json.loads(out)["verdict"]) == (1, "failed")
    assert "may have diverged" in json.loads(out)["reason"]


def test_an_attack_that_does_not_reach_the_rule_shows_nothing():
    paper = Paper.read(FOLDER / "p2p-descent.toml")
    for reached, verdict in ((1.0, "shown"), (0.5, "not shown"), (None, "not shown")):
        defended = {"seed": 1, "byzantine": 1, "rule": "gradient-elimination", "distance": 0.0, "reached": reached}
        undefended = defended | {"rule": "mean", "distance": 9.0, "reached": 1.0}
        assert command.verdict_of(paper, [defended, undefended]).verdict == verdict


@pytest.mark.parametrize(("name", "cause"), [("nosuch", "no such paper"), ("momentum", "it has no folder mnist")])
def test_an_unknown_paper_or_a_folder_without_data_is_refused(name, cause, tmp_path):
    with pytest.raises(ConfigError, match=cause):
        papers(name, "--data-dir", tmp_path, "--out", tmp_path)
