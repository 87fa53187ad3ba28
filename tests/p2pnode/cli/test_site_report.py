import asyncio
import json

import pytest
import uvloop

from p2pnode.cli import report
from p2pnode.cli.site_report import site_report
from p2pnode.monitoring.log import open_log
from p2pnode.node.runtime.build import build_node
from tests.browser import chromium, tab
from tests.loopback import found_network
from tests.p2pnode.cli.test_report import EVIL, data_of
from tests.running_nodes import run_all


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


def test_every_site_has_the_same_scores_and_certificate(homes):
    sites = [site_report(home)["site"] for home in homes]
    results = [json.loads(home.result.read_text()) for home in homes]
    for site in sites:
        assert site["scores"]["final"]["all"]["loss"] == pytest.approx(sum(one["loss"] for one in results) / 3)
        assert site["certificate"]["digest"] == sites[0]["certificate"]["digest"]
        assert [(one["name"], one["counted"]) for one in site["members"]] == [(f"node{i}", 4) for i in range(3)]
        assert {"updates", "scores"} <= {one["topic"] for one in site["leaves"]}
        assert site["all_warnings"]


def test_report_names_no_folder(homes):
    data = data_of(report.write(homes[0].path).read_text())
    assert data["site"]["warnings"][0]["text"].startswith("a.csv, (b.csv) and c.csv: 1/2 and/or <")
    assert data["site"]["warnings"][1]["text"] == "file:e.csv, task:f.py, https://a.org:1/b/c.d"
    assert not any(part in json.dumps(data) for part in ("Secret", "Ward", "ward/", homes[0].path.parents[1].name))


def test_changed_model_is_not_called_certified(homes):
    model = homes[2].model
    before = model.read_bytes()
    model.write_bytes(before[:-1] + bytes([before[-1] ^ 1]))
    problem = site_report(homes[2])["site"]["certificate"]["problem"]
    model.write_bytes(before)
    assert problem.startswith("model.safetensors: ")
    assert "other values than the members signed" in problem


def test_browser_shows_every_part(homes, tmp_path):
    result = json.loads(homes[0].result.read_text())
    result["scores"]["final"]["sites"]["node1"]["metrics"]["constructor"] = 1.0  # every object of a script has one
    homes[0].result.write_text(json.dumps(result))
    expected = {
        "#outcome": "The run finished, with",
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

    with chromium(tmp_path) as browser:
        asyncio.run(work(browser))
