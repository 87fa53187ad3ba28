import asyncio
import json
import re
from html import unescape

import pytest
import uvloop
from typer.testing import CliRunner

from p2pnode import cli
from p2pnode.cli.inspect import report
from p2pnode.cli.inspect.site_report import SiteRun, site_result
from p2pnode.monitoring.log import events_in, open_log, read_log
from p2pnode.monitoring.usage_message import Usage
from p2pnode.node.runtime.build import build_node
from tests.browser import chromium, tab
from tests.loopback import found_network
from tests.p2pnode.cli.inspect.test_report import EVIL
from tests.p2pnode.node.rounds.scores.test_scoreboard import homes_for, make, play, state, to_the_end
from tests.running_nodes import run_all

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    """Three sites after a run. The first has warned of files in its folders."""
    folder = tmp_path_factory.mktemp("report") / "Secret Ward"
    recipe = {"name": "consensus", "local_steps": 2}
    _, homes = found_network(folder, 3, steps=4, recipe=recipe, scoring={"score_every": 2})
    logs = [open_log(home.log, home.path.name) for home in homes]

    async def work():
        nodes = [build_node(home, log) for home, log in zip(homes, logs, strict=True)]
        logs[0].warning("data", note=f"{homes[0].path}/a.csv, (~/ward/b.csv) and ward/c.csv: 1/2 and/or {EVIL}")
        logs[0].warning("data", note="file:///ward/e.csv, task:/ward/f.py, https://a.org:1/b/c.d")
        await run_all(*nodes)

    uvloop.run(work())
    return homes


def run_of(home):
    return SiteRun(home, None, site_result(home, None), None)


def test_every_site_has_the_same_scores_and_certificate(homes):
    runs = [run_of(home) for home in homes]
    results = [json.loads(home.result.read_text()) for home in homes]
    for run in runs:
        scores = run.for_charts()["scores"]
        assert scores["final"]["all"]["loss"] == pytest.approx(sum(one["loss"] for one in results) / 3)
        assert run.certificate.digest == runs[0].certificate.digest
        assert list(run.counted.items()) == [(f"node{i}", 4) for i in range(3)]
        assert {"updates", "scores"} <= {one.topic for one in run.leaves}
        assert run.all_warnings


def test_report_names_no_folder(homes):
    html = report.write(homes[0].path).read_text()
    text = unescape(html[html.index("<body") : html.index("<script>")])
    assert ": a.csv, (b.csv) and c.csv: 1/2 and/or <" in text
    assert ": file:e.csv, task:f.py, https://a.org:1/b/c.d. Remedy" in text
    assert not any(part in text for part in ("Secret", "Ward", "ward/", homes[0].path.parents[1].name))


def test_log_result_and_report_have_the_same_codes(homes):
    logged = [line["code"] for line in events_in(read_log(homes[0].log)) if "code" in line]
    assert logged[:2] == ["run.data", "run.data"]
    assert [one["code"] for one in json.loads(homes[0].result.read_text(encoding="utf-8"))["findings"]] == logged
    assert re.findall("<code>([^<]*)</code></li>", report.write(homes[0].path).read_text(encoding="utf-8")) == logged


def test_site_that_came_back_is_not_shut_out(returned):
    book = make(returned).worker._history.usage
    for peer in book.peers:
        book.receive(peer, Usage(9, 2, 0, 0))
    assert (book.summary()["counted"], book.summary()["problem"]) == (0.222, None)


def test_changed_model_is_not_called_certified(homes):
    model = homes[2].model
    before = model.read_bytes()
    model.write_bytes(before[:-1] + bytes([before[-1] ^ 1]))
    html = report.write(homes[2].path).read_text()
    model.write_bytes(before)
    assert re.search("The model is not certified: model.safetensors: [^<]*other values than the members signed", html)


@pytest.fixture(scope="module")
def returned(tmp_path_factory):
    """The home of a site that missed rounds 3 to 8 of 9. The network keeps the model of round 6."""
    homes = homes_for(tmp_path_factory.mktemp("returned"), keep_best=True)
    workers = [make(home).worker for home in homes]
    play(workers, until=2)
    play(workers[:3], until=8)
    workers[3].adopt(workers[0].position, state(workers[0]))
    for worker in workers:
        worker.save()
    uvloop.run(to_the_end(homes))
    return homes[3]


def test_site_that_missed_most_rounds_has_not_failed_and_every_command_names_the_round(returned, tmp_path):
    result = json.loads(returned.result.read_text())
    assert (result["failure"], result["missed"], result["seen"]) == (None, [[3, 8]], [[1, 2], [9, 9]])
    runs = CliRunner().invoke(cli.app, ["runs", str(returned.path)]).stdout
    assert all(words in runs for words in ("kept the model of round 6", "missed 6 steps"))
    assert "failed" not in runs
    exported = CliRunner().invoke(cli.app, ["export", str(returned.path), str(tmp_path / "m")]).stdout
    assert "halves of round 6, the best of 9" in " ".join(exported.split())


def test_report_opens_with_the_result_and_needs_no_script(returned):
    html = report.write(returned.path).read_text()
    text = " ".join(re.sub("<[^>]*>", " ", html[html.index("<main") : html.index("</main>")]).split())
    expected = [
        "Result The run finished with the certified model of round 6, the best of 9 rounds.",
        "This site missed 6 rounds: rounds 3 to 8.",
        "The final model, of round 6",
        "all sites 2400",
        "Warnings",
        "only the rounds that this site saw: rounds 1 to 2, 9.",
        " 3 of 3 ",
        "signed the model",
    ]
    places = [text.index(words) for words in expected]
    assert (places[0], places) == (0, sorted(places))


@pytest.mark.nightly
def test_browser_shows_every_part(homes, returned, tmp_path):
    result = json.loads(homes[0].result.read_text())
    result["scores"]["final"]["sites"]["node1"]["metrics"]["constructor"] = 1.0  # every object of a script has one
    homes[0].result.write_text(json.dumps(result))
    expected = {
        "#outcome": "The run finished with the certified model of round 4. See",
        "#warnings": "<img src=x",
        "#scores": "all sites",
        "#members": "node0 (this site)",
        "#certificate": "signed the model",
        "#leaves": "the change of the model",
    }

    async def work(browser):
        async with tab(browser, report.write(homes[0].path).as_uri()) as page:
            await page.until("document.readyState === 'complete'")
            assert [part for part, words in expected.items() if words not in await page.text(part)] == []
            assert await page.js("document.querySelector('#scores .chart').data.length") == 4
            assert (page.errors, await page.js("window.owned")) == ([], None)
        async with tab(browser, report.write(returned.path).as_uri()) as page:
            await page.until("document.readyState === 'complete'")
            chart = "document.querySelector('#scores .chart')"
            drawn = await page.js(f"{chart}.data.at(-1).x.map((x, i) => {chart}.data.at(-1).y[i] && x)")
            assert drawn == [0, 1, None, 8, 9]
            assert await page.js(f"{chart}.layout.shapes.map(one => [one.x0, one.x1])") == [[2, 8], [6, 6]]

    with chromium(tmp_path) as browser:
        asyncio.run(work(browser))
