"""The reading commands open every home of every release, and change nothing. All certificates and proofs verify."""

import io
import json
import shutil
from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file

from p2pnode.config.site.home import Home
from p2pnode.node.runtime.model_checks import AGAINST_DIVERGENCE
from p2pnode.storage.homes.kept_models import checked_run
from p2pnode.storage.homes.model_record import record_of
from tests.raising import raises

pytestmark = pytest.mark.long

COUNTS = {
    "ed30eb0": (5, 0, 4),
    "8267d2e": (5, 0, 4),
    "8ecb17f": (4, 1, 0),
    "e53cc0b": (10, 0, 0),
    "8788f7f": (8, 0, 0),
    "5cfcf9a7": (4, 5, 0),
    "ec9eb0ee": (10, 1, 0),
    "d84338d4": (10, 0, 0),
    "fab99b31": (14, 0, 0),
    "485df072": (10, 1, 0),
    "ebfd63c9": (11, 2, 0),
}
"""The homes, certificates and proofs in each archive."""

ENDED = {"d84338d4/failed/a": "failed", "ec9eb0ee/study/node0": "finished", "485df072/rolled/a": "finished"}
ENDED |= dict.fromkeys(["ebfd63c9/own/a", "ebfd63c9/own/b"], "finished")
"""The last run of every other home is stopped."""

of_each_release = pytest.mark.parametrize("release", COUNTS)


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file() and file.suffix != ".pyc"}


@pytest.fixture
def archive(release, tmp_path, monkeypatch, modules_as_before):
    """A copy of the release's archive, whose files must be the same after the test."""
    shutil.unpack_archive(Path(__file__).with_name(f"{release}.tar.gz"), tmp_path)
    monkeypatch.chdir(top := tmp_path / release)
    before = contents(top)
    yield top
    after = contents(top)
    assert [file for file in {*before, *after} if before.get(file) != after.get(file)] == []


@pytest.fixture
def output(call):
    def of(*arguments):
        code, out, error = call(*arguments)
        assert code == 0, (arguments, out, error)
        return out

    return of


def test_every_archive_is_counted():
    assert {file.name for file in Path(__file__).parent.glob("*.tar.gz")} == {f"{one}.tar.gz" for one in COUNTS}


@of_each_release
def test_every_home_opens(archive, release, tmp_path, call, output):
    homes = sorted(key.parent for key in archive.rglob("key.pem"))
    assert len(homes) == COUNTS[release][0]
    for number, home in enumerate(homes):
        runs = json.loads(output("runs", home, "--json"))["runs"]
        assert runs[-1]["state"] == ENDED.get(str(home.relative_to(tmp_path)), "stopped"), home
        assert json.loads(output("genesis", "show", home, "--json"))["network"] == runs[-1]["network"], home
        status, has_status = json.loads(call("status", home, "--json")[1]), (home / "status.json").exists()
        assert (status["run_state"] == runs[-1]["state"]) if has_status else (status["error"] == "node.not-running")
        for run in runs:
            model, report = (tmp_path / f"{number}-{run['run']}.{kind}" for kind in ("safetensors", "html"))
            words = ["export", home, model, "--run", run["run"], "--json"]
            if AGAINST_DIVERGENCE in (run["failure"] or ""):
                assert json.loads(call(*words)[1]).get("step") != run["step"], "a ruined model needs a choice"
                words += ["--kept", run["step"]]
            assert json.loads(output(*words))["step"] == run["step"], home
            assert load_file(model)
            code, _, error = call("report", home, "--run", run["run"], "--out", report)
            if run["state"] == "stopped" and not has_status:
                assert "this run has not finished" in " ".join(error.split()), home
            else:
                assert (code, report.exists()) == (0, True), error


@of_each_release
def test_every_certificate_and_proof_verifies(archive, release, output):
    certificates, proofs = list(archive.rglob("*.certificate")), list(archive.rglob("*.evidence"))
    assert (len(certificates), len(proofs)) == COUNTS[release][1:]
    for file in certificates:
        output("verify-model", file.with_suffix(""), "--genesis", file.with_name("genesis.json"), "--no-set")
    for file in proofs:
        assert "e equivocated" in output("verify-evidence", file, "--genesis", archive / "genesis.json")


def assert_same_columns(text, file):
    """A later release may add columns."""
    then = pd.read_csv(file)
    pd.testing.assert_frame_equal(pd.read_csv(io.StringIO(text))[then.columns], then)


@pytest.mark.parametrize(("release", "folder"), [("8ecb17f", "finished"), ("5cfcf9a7", "cox")])
def test_model_of_a_table_predicts_as_its_release_did(archive, folder, output):
    found = output("predict", archive / folder / "model.safetensors", archive / folder / "new.csv")
    assert_same_columns(found, archive / folder / "predictions.csv")


@pytest.mark.parametrize("release", ["ec9eb0ee"])
def test_study_has_the_estimates_of_its_release_and_its_export_predicts(archive, tmp_path, output):
    home, model = archive / "study/node0", tmp_path / "model.safetensors"
    assert_same_columns(output("estimates", home, "--csv"), archive / "study/estimates.csv")
    output("export", home, model)
    output("verify-model", model, "--genesis", home / "genesis.json")
    predicted = pd.read_csv(io.StringIO(output("predict", model, home / "table/a.csv")))
    assert len(predicted) == len(pd.read_csv(home / "table/a.csv"))


@pytest.mark.parametrize("release", ["485df072"])
def test_earlier_index_and_result_give_the_record_of_the_models(archive, output, tmp_path):
    home = Home(shutil.copytree(archive / "rolled" / "a", tmp_path / "a"))
    index, result = (json.loads(file.read_text()) for file in (home.kept / "index.json", home.result))
    record = record_of(home)
    assert record.model_dump(mode="json")["kept"] == {
        step: {"digest": None, "score": score} for step, score in index["scores"].items()
    }
    assert (record.ending.best_round, record.ending.score.loss) == (result["scores"]["best"]["round"], result["loss"])
    output("export", home.path, tmp_path / "best.safetensors", "--kept", "best")
    home.model.unlink()
    with raises("home.model-damaged"):
        checked_run(home)
