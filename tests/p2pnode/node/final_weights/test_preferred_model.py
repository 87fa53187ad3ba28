"""A site's own scores point to a model of its set. Its result and its report say so first."""

import json
import shlex
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from p2pnode.cli.inspect import preferred_page
from p2pnode.cli.rendering.left_out import preferred_lines
from p2pnode.cli.rendering.names import Names
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.leave_one_out import left_out_runs
from p2pnode.config.site.home import Home
from p2pnode.node.endings import serving
from p2pnode.node.endings.record import read_record, write_record
from p2pnode.node.final_weights.preferred_model import preferred_model, record_preferred
from p2pnode.node.runtime import process
from p2pnode.outputs.preferred import PreferredJson
from p2pnode.sitedata.evaluation import preference
from p2pnode.sitedata.evaluation.sample_scores import SampleScores, save_scores
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import enter_due_run
from p2pnode.storage.homes.runs import Runs
from p2pnode.training.tasks.task import digits_network
from tests.loopback import found_network
from tests.model_sets import begin, finish
from tests.outputs import mismatches
from tests.quotations import assert_quoted

ERRORS = np.random.default_rng(0).random(100) / 2
MAIN, WITHOUT_SELF, WITHOUT_LAST = 1, 2, 5


def score(accuracy):
    return {"loss": 1.0, "samples": 100, "metrics": {"accuracy": accuracy}, "held_out": True}


def keep(home, run, factor, accuracy=0.85, labels=(0, 1)):
    found = Runs(home).numbered(run)
    tested = preference.Tested.of_samples(preference.BRIER, factor * ERRORS, accuracy=accuracy)
    save_scores(found.files.sample_scores, SampleScores.of(tested, labels), found.genesis.network)


def edit(home, run, change):
    file = Runs(home).numbered(run).files.result
    result = json.loads(file.read_text())
    change(result, result["scores"]["final"])
    file.write_text(json.dumps(result))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The home of node0 after its set. All sites find the model without node3 better, and the others as good."""
    options = {"steps": 30, "recipe": {"name": "consensus"}, "scoring": {"leave_one_out": True}}
    main, (home, *others) = found_network(tmp_path_factory.mktemp("set") / "net", 4, 1, **options)
    keys = {one.path.name: NodeKey.load(one.key, lambda: b"") for one in (home, *others)}
    for run, (without, genesis) in enumerate({"": main, **left_out_runs(main)}.items(), 1):
        begin(home, genesis)
        finish(home, genesis, digits_network(), keys)
        accuracy = 0.85 if without == "node3" else 0.8
        final = {"own": score(accuracy), "sites": {name: score(accuracy) for name in keys if name != without}}
        result = {"name": "node0", "failure": None, "verdicts": [], "findings": [], "scores": {"final": final}}
        home.result.write_text(json.dumps(json.loads(home.result.read_text()) | result))
        keep(home, run, 0.8 if without == "node3" else 1.0, accuracy)
    enter_due_run(home)
    return main, home


@pytest.fixture
def home(finished, tmp_path):
    return Home(shutil.copytree(finished[1].path, tmp_path / "my home"))


@pytest.fixture
def found(finished, home):
    return lambda: preferred_model(home, finished[0])


def test_named_command_exports_the_preferred_model(home, found, call, tmp_path, monkeypatch):
    pointer = found()
    assert mismatches(pointer, PreferredJson) == []
    stated = [pointer[key] for key in ("without", "accuracy", "main_accuracy", "others", "others_compared")]
    assert stated == ["node3", 0.85, 0.8, "agree", 2]
    monkeypatch.chdir(tmp_path)
    code, out, _ = call(*shlex.split(pointer["export"])[1:])
    assert (code, "left out node3" in out) == (0, True)
    exported, kept = load_file("without-node3.safetensors"), load_file(Runs(home).numbered(WITHOUT_LAST).files.model)
    assert all(torch.equal(exported[name], kept[name]) for name in kept)


def test_result_begins_with_the_pointer_once_and_loses_it_with_its_reason(home, found):
    before, time = json.loads(home.result.read_text()), write_record(home, genesis_in(home.genesis)).since
    verdict = record_preferred(home) and record_preferred(home)
    result = json.loads(home.result.read_text())
    assert (next(iter(result)), result["preferred"]["run"], read_record(home).since) == ("preferred", 5, time)
    assert ([one["text"] for one in result["verdicts"]], result["findings"]) == ([verdict.message], [verdict.as_json()])
    assert "accuracy 85.0% against 80.0%" in verdict.text
    assert "proves no fault of node3" in verdict.text
    assert "An attacker may have trained the other model too." in verdict.text
    assert found()["export"] in verdict.remedy
    keep(home, WITHOUT_LAST, 1.0)
    assert (record_preferred(home), json.loads(home.result.read_text())) == (None, before)


@pytest.mark.parametrize("claim", [score(0.0), score(1e300), score(None), score(0.9) | {"samples": 1, "metrics": {}}])
def test_claims_of_all_peers_neither_suppress_nor_trigger_the_pointer(home, found, claim):
    honest = found()
    edit(home, WITHOUT_LAST, lambda _, final: final["sites"].update(node1=claim, node2=claim))
    assert {key for key, value in found().items() if value != honest[key]} <= {
        "others",
        "others_better",
        "others_compared",
    }
    keep(home, WITHOUT_LAST, 1.0)
    assert found() is None


def test_one_liar_cannot_make_the_others_disagree(home, found):
    edit(home, WITHOUT_LAST, lambda _, final: final["sites"].update(node1=score(0.0)))
    assert (found()["others"], found()["others_better"]) == ("unclear", 1)
    edit(home, WITHOUT_LAST, lambda _, final: final["sites"].update(node2=score(0.0)))
    assert found()["others"] == "disagree"


@pytest.mark.parametrize("change", [{"held_out": False}, {"samples": 99}])
def test_claim_on_other_data_is_not_counted(home, found, change):
    edit(home, WITHOUT_LAST, lambda _, final: final["sites"]["node1"].update(change))
    assert found()["others_compared"] == 1


def test_interval_allows_for_all_models_of_the_set_although_one_has_failed(home, found):
    edit(home, WITHOUT_SELF, lambda result, _: result.update(failure="it diverged"))
    pair = tuple(preference.Tested.of_samples(preference.BRIER, factor * ERRORS) for factor in (1.0, 0.8))
    assert found()["interval"] == pytest.approx(preference.preferred({"node3": pair}, 4).interval)


def test_main_model_without_a_finite_loss_is_beaten(home, found):
    home.sample_scores.unlink()
    edit(home, MAIN, lambda _, final: final["own"].update(loss=None, metrics={}))
    edit(home, WITHOUT_LAST, lambda _, final: final["own"].update(loss=0.5))
    assert (found()["without"], found()["main_score"], mismatches(found(), PreferredJson)) == ("node3", None, [])
    text = record_preferred(home).text
    assert ("loss 0.5 against no finite value" in text, "chance" in text) == (True, False)


def test_nothing_is_recorded_while_a_run_is_due(home, found):
    keep(home, WITHOUT_SELF, 0.5)
    Runs(home).numbered(WITHOUT_LAST).files.result.unlink()
    assert (found()["without"], record_preferred(home)) == ("node0", None)


def test_node_that_stays_records_the_pointer_before_it_waits(home, monkeypatch):
    seen = []
    monkeypatch.setattr(serving, "serve", lambda *_, **__: seen.extend(json.loads(home.result.read_text())))
    monkeypatch.setattr(process, "_take_runs", lambda *_: 0)
    assert (process.run_node(home, stay=True), seen[0]) == (0, "preferred")


def test_model_without_the_site_itself_casts_doubt_on_its_training_data(home):
    keep(home, WITHOUT_SELF, 0.5)
    text = record_preferred(home).text
    assert "without its own training data" in text
    assert "training data of node0 may be faulty" in text


@pytest.mark.parametrize(
    "change",
    [
        lambda home: keep(home, WITHOUT_LAST, 0.5, labels=(1, 0)),
        lambda home: edit(home, WITHOUT_LAST, lambda result, _: result.update(failure="it diverged")),
        lambda home: edit(home, MAIN, lambda _, final: final["own"].update(held_out=False)),
        lambda home: edit(home, MAIN, lambda _, final: final.update(own=None)),
        lambda home: home.result.write_text("{"),
        lambda home: edit(home, MAIN, lambda _, final: final["own"].update(samples=200)),
        lambda home: edit(home, WITHOUT_LAST, lambda _, final: final["own"].update(loss=1.1)),
    ],
    ids=["other labels", "failed run", "no test data", "no evaluate", "damaged result", "other size", "higher loss"],
)
def test_scores_that_cannot_be_compared_or_have_a_higher_loss_point_nowhere(home, found, change):
    change(home)
    assert found() is None


@pytest.mark.parametrize("state", ["missing", "damaged", "of another run"])
def test_mean_scores_decide_without_those_of_each_sample(home, found, state):
    home.sample_scores.unlink()
    if state != "missing":
        other = Runs(home).numbered(WITHOUT_SELF).files.sample_scores
        home.sample_scores.write_bytes(b"x" if state == "damaged" else other.read_bytes())
    assert found() is None
    edit(home, MAIN, lambda _, final: final.update(own=score(0.6)))
    assert (found()["measure"], found()["score"], found()["main_score"]) == ("accuracy", 0.85, 0.6)
    edit(home, MAIN, lambda _, final: final["own"].update(metrics={"accuracy": 60.0}, loss=2.0))
    assert (found()["measure"], found()["interval"]) == ("loss", None)
    assert "cannot rule out chance" in record_preferred(home).text


def test_run_of_a_script_ends_with_the_pointer(home, call):
    code, _, err = call("run", home.path, "--", "true")
    assert (code, "prefer the model without node3" in err, "preferred" in home.result.read_text()) == (0, True, True)


def test_manual_quotes_the_summary_of_a_testnet(found):
    shown = preferred_lines(dict.fromkeys(("node0", "node1", "node2", "node3"), found())).plain
    assert_quoted("docs/protect/leave-one-out.md", "better model", shown, r"(?<=p2pnode export ).*(?= without-)|node\d")


def test_report_names_no_folder_and_escapes_names(finished, home):
    html = preferred_page.notice(preferred_page.of_homes({"<b>": home}, finished[0]), Names())
    assert "export &#x27;my home&#x27; without-node3.safetensors --run 5" in html
    assert "in the folder that contains the home of &lt;b&gt;" in html
    assert "An attacker may have trained the other model too." in html
    assert "<b>" not in html
