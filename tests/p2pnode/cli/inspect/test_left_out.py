"""The report on a set of runs: the forest plot, what each site adds, and what is missing."""

import asyncio
import json
import re
import shutil
from dataclasses import asdict
from html import unescape
from itertools import islice
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pnode import __version__, cli
from p2pnode.cli.console import answer
from p2pnode.cli.inspect import left_out, left_out_page, report
from p2pnode.cli.rendering.left_out import new_site_table
from p2pnode.cli.rendering.names import Names
from p2pnode.cli.study.testnet import _print_results
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.outputs.report import ReportJson
from p2pnode.sitedata.evaluation.pooling import pooled
from p2pnode.sitedata.evaluation.sample_scores import load_scores
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.run_sets import RunSet, enter_due_run, enter_run
from p2pnode.storage.homes.runs import Runs
from tests.browser import chromium, tab
from tests.clinical_tables import survival
from tests.continued import homes_in, places, train
from tests.outputs import mismatches
from tests.p2pnode.cli.inspect.test_report import EVIL, SUMMARY
from tests.p2pnode.sitedata.evaluation.test_pooling import cases
from tests.raising import raises

pytestmark = pytest.mark.long


ROWS = {"a": 120, "b": 160, "c": 200, "d": 240}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The homes of four sites after their set, and a copy of the first home from after the run without it."""
    folder = tmp_path_factory.mktemp("set")
    for seed, (name, rows) in enumerate(ROWS.items()):
        table = survival(0, 300).sample(rows, random_state=seed)
        table[["age", "arm", "died"]].to_csv(folder / f"{name}.csv", index=False)
    options = [*places("abcd"), *(f"--table={folder / name}.csv" for name in ROWS), "--target=died", "--f=1"]
    options += ["--steps=8", "--patience=60", "--leave-one-out"]
    assert CliRunner().invoke(cli.app, ["init", str(folder / "net"), *options]).exit_code == 0
    homes = homes_in(folder / "net", "abcd")
    for home in homes:
        home.config.write_text("compare = false\nthreads = 1\nreconnect_s = 0.05\n" + home.config.read_text())
    for number in range(5):
        train(homes)
        if number == 1:
            shutil.copytree(homes[0].path, folder / "midway")
        for home in homes:
            enter_due_run(home)
    return homes, folder / "midway"


@pytest.fixture
def home(finished, tmp_path):
    return Home(shutil.copytree(finished[0][0].path, tmp_path / "a"))


def words(file):
    html = file.read_text(encoding="utf-8")
    return unescape(" ".join(re.sub("<[^>]*>", " ", html[html.index("<header") : html.index("</main>")]).split()))


def scores_of(home, run):
    return json.loads(Runs(home).numbered(run).files.result.read_text())["scores"]


def edit(home, run, change):
    file = Runs(home).numbered(run).files.result
    result = json.loads(file.read_text())
    change(result["scores"])
    file.write_text(json.dumps(result))


def test_every_site_reports_the_same_figures_of_all_rows(finished, call):
    homes, _ = finished
    printed = [json.loads(call("report", home.path, "--json")[1]) for home in homes]
    assert mismatches(printed[0], ReportJson) == []
    found, *others = (one["left_out"] for one in printed)
    assert (others, found["complete"], found["measure"]) == ([found] * 3, True, "AUC")
    validations = [site["validation"] for site in found["sites"]]
    assert [(one["samples"], one["data"]) for one in validations] == [(rows, "all") for rows in ROWS.values()]
    assert all(one["interval"][0] < one["value"] < one["interval"][1] for one in validations)
    assert found["pooled"]["value"] == pytest.approx(sum(sorted(one["value"] for one in validations)[1:3]) / 2)
    main, without = ([scores_of(one, run)["final"]["own"]["metrics"] for one in homes[1:]] for run in (1, 2))
    changes = [one["Brier score"] - other["Brier score"] for one, other in zip(main, without, strict=True)]
    adds = found["sites"][0]["adds"]
    assert ([one["change"] for one in adds["sites"].values()], adds["summary"]["value"]) == (
        changes,
        sorted(changes)[1],
    )


def test_table_is_compared_by_its_brier_score_also_in_a_set_that_was_added_later(home):
    own = scores_of(home, 1)["final"]["own"]["metrics"]
    kept = load_scores(home.sample_scores, Genesis.load(home.genesis).network).tested
    assert (kept.value, kept.accuracy) == pytest.approx((own["Brier score"], own["accuracy"]))
    home.sample_scores.unlink()
    for run in range(1, 6):
        edit(home, run, lambda scores, run=run: scores["final"]["own"].update(samples=50, loss=1 / run))
    assert "preferred" not in report.make(home.path)
    edit(home, 3, lambda scores: scores["final"]["own"]["metrics"].update({"Brier score": own["Brier score"] / 2}))
    assert report.make(home.path)["preferred"]["a"]["without"] == "b"
    edit(home, 1, lambda scores: scores["final"]["own"].update(metrics={}))
    assert "preferred" not in report.make(home.path)
    edit(home, 1, lambda scores: scores["final"]["own"].update(loss=None))
    assert report.make(home.path)["preferred"]["a"]["main_score"] is None


@pytest.mark.parametrize("value", [None, -1e300, 1e99, 1e-9])
def test_liar_chooses_no_measure_summary_axis_or_markup(home, value):
    honest = report.make(home.path)["left_out"]
    metrics = {EVIL: 1.0, "AUC": value, "SE of AUC": 1e-30, "Brier score": value, "predicted": value}
    lie = {"loss": value, "samples": 2**32 - 1, "metrics": metrics}
    edit(home, 5, lambda scores: scores["left_out"]["claim"].update(lie, data=None))
    edit(home, 2, lambda scores: scores["final"]["sites"]["d"].update(metrics=metrics))
    found = report.make(home.path)["left_out"]
    values = [site["validation"]["value"] for site in honest["sites"][:3]]
    changes = [honest["sites"][0]["adds"]["sites"][name]["change"] for name in "bc"]
    assert min(values) <= found["pooled"]["value"] <= max(values)
    adds = found["sites"][0]["adds"]["summary"]["value"]
    assert adds is None if value in (None, -1e300) else min(changes) <= adds <= max(changes)
    html = left_out_page.validation(found, Names()) + left_out_page.additions(found, Names())
    assert "<img" not in html
    assert all(-1 <= float(tick) <= 2 for tick in re.findall("<text[^>]*>([^<]*)", html))


def test_report_and_terminal_give_the_figure_for_a_new_site_first_and_no_false_interval(home):
    found = report.make(home.path)["left_out"]
    text, value = words(home.report), f"{found['pooled']['value']:.3f}"
    with answer.capture() as shown:
        answer.print(new_site_table(found, Names(tables={"a": "east.csv"})))
    expected = f"expect the AUC to be about {value}. It ranges from"
    assert (
        text.index(expected) < text.index("site left out") < text.index("ROC curve of died = 1") < text.index("Result")
    )
    assert f"trimmed mean of 4 {value} without an interval" in text
    assert all(part in " ".join(shown.get().split()) for part in (expected, "east (a) 120"))


def test_every_site_has_the_signed_estimates_and_a_complete_first_table(finished, call):
    homes = finished[0]
    printed = [json.loads(call("estimates", home.path, "--json")[1]) for home in homes[:2]]
    made = report.make(homes[0].path)
    assert printed[0]["terms"] == printed[1]["terms"] == made["estimates"]["terms"]
    _, *sites, total = made["study_table"]["groups"]
    assert [group["rows"] for group in (*sites, total)] == [*ROWS.values(), 720]
    assert all(isinstance(group["columns"]["age"]["sample_sd"], float) for group in sites)
    text = words(Path(made["report"]))
    assert text.index("odds ratios of died = 1") < text.index("site left out") < text.index(f"p2pnode {__version__}")
    code, _, err = call("estimates", homes[0].path, "--run", 2)
    assert (code, "because it leaves a out" in err) == (2, True)


def test_testnet_prints_its_estimates_and_its_figure_for_a_new_site_by_the_names_of_the_files(
    finished, tmp_path, capsys, monkeypatch
):
    folder = shutil.copytree(finished[0][0].path.parent, tmp_path / "net")
    for name in ROWS:
        (config := Home(folder / name).config).write_text(config.read_text().replace(".csv", "-ward.csv"))
    summary = SUMMARY | {"honest": [{"name": name} for name in ROWS]}
    (folder / "summary.json").write_text(json.dumps(summary))
    monkeypatch.setattr("p2pnode.cli.rendering.testnet.closing", lambda *_: "")
    _print_results(summary, folder)
    shown = " ".join(capsys.readouterr().out.split())
    expected = "b-ward (b) 160 0.", "expect the AUC", "odds ratios of died = 1", "age, per unit 1.0", "all sites 720"
    assert [one for one in expected if one not in shown] == []
    assert "without b-ward" in words(report.write(folder / "a"))


def test_report_shows_no_estimates_that_the_members_have_not_signed(home):
    file = Runs(home).numbered(1).files.fit
    record = json.loads(file.read_text())
    record["study"]["fits"][0]["estimates"][0] += 1
    file.write_text(json.dumps(record))
    made = report.make(home.path)
    assert "estimates" not in made
    assert "cannot be shown: fit.json: it lacks the estimates" in words(Path(made["report"]))


def test_site_whose_test_rows_have_changed_is_not_compared(home):
    edit(home, 2, lambda scores: scores["final"]["sites"]["b"].update(samples=7))
    adds = report.make(home.path)["left_out"]["sites"][0]["adds"]
    assert (list(adds["sites"]), adds["summary"]["value"]) == (["c", "d"], None)
    assert "has 2 of 3 sites" in words(home.report)


def test_figure_that_was_not_shared_is_only_in_the_report_of_its_site(finished, home):
    for run in (2, 3, 4):
        edit(home, run, lambda scores: scores["left_out"].update(claim=None))
    text = words(report.write(home.path))
    expected = "a (not shared) 120", "No score has come from 'b', 'c'", "It needs the AUC of 3 sites", "and has 2"
    assert [one for one in expected if one not in text] == []
    together = left_out.of_homes([home, finished[0][1]], Genesis.load(home.genesis))
    assert together["pooled"] == report.make(finished[0][1].path)["left_out"]["pooled"]


def test_plain_report_in_the_middle_of_a_set_is_of_the_main_run_and_names_each_missing_run(finished, tmp_path):
    home = Home(shutil.copytree(finished[1], tmp_path / "a"))
    main = Runs(home).numbered(1).genesis
    enter_run(home, RunSet.of(Runs(home), main).planned["c"])
    run_changes.delete(home, 2)
    made = report.make(home.path)
    assert [site["state"] for site in made["left_out"]["sites"]] == ["deleted", "missed", "unfinished", "not begun"]
    text = words(file := report.write(home.path))
    assert (file.parent, made["left_out"]["complete"]) == (Runs(home).numbered(1).folder, False)
    assert "incomplete: the run without a is deleted; the run without b was missed by this site;" in text
    assert "not the main run" not in text
    run_changes.delete(home, 1)
    with raises("report.no-main-run"):
        report.make(home.path)


@pytest.mark.parametrize(("run", "name"), [(2, "a"), (3, "b")])
def test_report_on_a_run_without_a_site_says_so_and_blames_nobody(home, run, name):
    text = words(report.write(home.path, run=run))
    assert f"This is the run without {name}, and not the main run" in text
    assert f"This run leaves {name} out" in text
    result = text[text.index("Result The run") :].split("Warnings")[0]
    assert not re.search(r"\b(late|slow|counted in none|never used|no score|not shared)\b", result)
    assert re.search(rf"{name} (\(this site\) )?\(left out\) [0-9a-f]{{16}}", text)


def test_browser_draws_each_figure_at_its_place_on_the_axis(home, tmp_path):
    found = report.make(home.path)["left_out"]
    centres = "[...document.querySelectorAll('#forest {}')]"
    centres += ".map(one => one.getBoundingClientRect()).map(box => box.x + box.width / 2)"

    async def work(browser):
        async with tab(browser, home.report.as_uri()) as page:
            await page.until("document.readyState === 'complete'")
            labels = await page.js("[...document.querySelectorAll('#forest text')].map(one => +one.textContent)")
            ticks, marks = [await page.js(centres.format(kind)) for kind in (".tick", ".mark")]
            shown = [labels[0] + (x - ticks[0]) / (ticks[-1] - ticks[0]) * (labels[-1] - labels[0]) for x in marks]
            assert shown == pytest.approx([site["validation"]["value"] for site in found["sites"]], abs=1e-3)
            assert (len(await page.js(centres.format(".diamond"))), page.errors) == (1, [])

    with chromium(tmp_path) as browser:
        asyncio.run(work(browser))


def test_any_figures_have_an_axis_with_a_few_ticks_and_a_finite_picture():
    for measure, f, honest, false in islice(cases(), 300):
        for figures, tolerated in ((honest + false, f), (honest + false, 0), (false, f)):
            shown = [{"value": one.usable, "interval": one.interval(measure)} for one in figures]
            summary = asdict(pooled(figures, measure, tolerated))
            axis = left_out_page._axis([one for one in shown if one["value"] is not None], summary, tolerated)
            picture = axis.head() + "".join(axis.row(one["value"], one["interval"]) for one in (*shown, summary))
            assert (2 <= picture.count("<text") <= 8, re.search("nan|inf", picture)) == (True, None)
