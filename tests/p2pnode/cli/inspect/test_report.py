import asyncio
import base64
import json
import re
from dataclasses import asdict
from hashlib import sha256

import pytest
from typer.testing import CliRunner

from p2pnode import cli, compare
from p2pnode.cli.inspect import report
from p2pnode.testbed.experiments.results import Record
from tests.browser import chromium, tab
from tests.p2pnode.monitoring.test_history import NAMES, a_history, take, vectors
from tests.raising import raises

pytestmark = pytest.mark.long


EVIL = "</script><img src=x onerror=window.owned=1>"

SUMMARY = {
    "nodes": 7,
    "byzantine": 1,
    "f": 1,
    "recipe": "trimmed",
    "exchanges": [{"what": "model", "broadcast": "signed-echo", "rule": "trimmed-mean"}],
    "task": EVIL,
    "attack": "alie",
    "seed": 0,
    "steps": 20,
    "seconds": 4.0,
    "steps_per_second": None,
    "accuracy_min": 0.9,
    "accuracy_mean": 0.95,
    "disagreement": 0.001,
    "honest": [
        {"name": name, "accuracy": 0.9, "loss": None, "steps": 20, "exit": 0}
        | {"bytes_sent": 2**20, "bytes_received": None, "peak_rss_mib": 200.0}
        for name in NAMES[:3]
    ],
}
PROOF = {"accused": "node6", "step": 3, "exchange": 0, "sub_round": 0, "digests": ["aa", "bb"], "check": "p2pnode …"}


def a_testnet(folder):
    """The output of a testnet whose third node was killed."""
    folder.mkdir()
    (folder / "summary.json").write_text(json.dumps(SUMMARY))
    for name in NAMES[:3]:
        (folder / name).mkdir()
    for name in NAMES[:2]:
        history = a_history()
        for step in range(20):
            take(history, step, vectors(7, seed=step))
        history.record_evaluation(20, 0.5, 0.9)
        (folder / name / "history.json").write_text(
            json.dumps({**history.snapshot(), **history.insight(), "name": name, "evidence": [PROOF]})
        )
    return folder


def record(rule, attack, seed, mean):
    trial = {
        "rule": rule,
        "attack": attack,
        "byzantine": int(attack != "none"),
        "seed": seed,
        "nodes": 6,
        "options": {"wire": "float32"},
    }
    outcome = {"accuracies": {}, "mean": mean, "worst": mean, "honest_diameter": None, "seconds": 1.0}
    outcome |= {"deliveries": 1, "violations": None, "curve": [[10, mean / 2, mean / 2], [20, mean, mean]]}
    result = {"key": f"{rule}{attack}{seed}", "trial": trial, "outcome": outcome if mean else None, "error": None}
    return Record.model_validate_json(json.dumps(result)).model_dump_json()


def an_experiment(folder):
    folder.mkdir()
    lines = [record("mean", "alie", 1, 0.2), record("mean", "alie", 2, 0.4), record(EVIL, "alie", 1, 0.9)]
    lines += [record("mean", "none", 1, 0), record("mean", "alie", 2, 0.6), '{"key": "dam']
    (folder / "results.jsonl").write_text("\n".join(lines))
    return folder


def data_of(html):
    return json.loads(re.search(r'<script type="application/json" id="data">(.*?)</script>', html, re.DOTALL)[1])


@pytest.mark.parametrize("make", [a_testnet, an_experiment])
def test_report_allows_only_its_own_scripts(tmp_path, make):
    folder = make(tmp_path / "run")
    html = report.write(folder).read_text()
    scripts = re.findall(r"<script>(.*?)</script>", html, re.DOTALL)
    hashes = [f"'sha256-{base64.b64encode(sha256(text.encode()).digest()).decode()}'" for text in scripts]
    policy = re.search(r'Content-Security-Policy" content="([^"]*)"', html)[1]
    assert len(hashes) >= 2
    assert f"script-src {' '.join(hashes)};" in policy
    assert policy.startswith("default-src 'none';")
    assert not re.search(r"<(link|img|script[^>]* src)|@[A-Z]{3,}@", html.replace("".join(scripts), "")[:200_000])
    assert EVIL not in html


def test_experiment_cells_use_the_last_valid_record_of_each_trial(tmp_path):
    result = data_of(report.write(an_experiment(tmp_path / "run")).read_text())
    assert result["across"] == "attack"
    assert result["setting"] == {"nodes": "6", "options.wire": "float32"}
    assert not any("byzantine" in cell["down"] for cell in result["cells"])  # it follows from the attack
    cells = {(cell["down"], cell["column"]): cell for cell in result["cells"]}
    assert cells["rule mean", "alie"]["mean"] == pytest.approx([0.4, 0.2 * 2**0.5])
    assert cells[f"rule {EVIL}", "alie"]["mean"] == [0.9, None]
    failed = cells["rule mean", "none"]
    assert (failed["seeds"], failed["failed"], failed["mean"]) == (0, 1, None)


def test_experiment_without_a_metric_reports_its_loss_and_the_share_that_arrived(tmp_path):
    line = json.loads(record("mean", "alie", 1, 0.5))
    line["outcome"] |= {"mean": None, "worst": None, "curve": [], "loss": 1e-4, "reached": 0.5}
    (tmp_path / "results.jsonl").write_text(json.dumps(line))
    (cell,) = data_of(report.write(tmp_path).read_text())["cells"]
    assert (cell["metric"], cell["mean"], cell["loss"], cell["reached"]) == (None, None, [1e-4, None], [0.5, None])


def test_report_of_a_testnet_names_no_folder(tmp_path):
    folder = a_testnet(tmp_path / "my runs")
    proofs = [{"accused": "node6", "fault": "equivocation", "file": f"{folder}/node0/evidence/node6.evidence"}]
    (folder / "summary.json").write_text(json.dumps(SUMMARY | {"evidence": proofs}))
    history = folder / "node0/history.json"
    history.write_text(history.read_text().replace("p2pnode ", f"p2pnode {tmp_path}/genesis.json "))
    html = report.write(folder).read_text()
    assert tmp_path.name not in html
    assert data_of(html)["summary"]["evidence"][0]["file"] == "node6.evidence"


def test_command_prints_the_path(tmp_path):
    folder = a_testnet(tmp_path / "run")
    done = CliRunner().invoke(cli.app, ["report", str(folder), "--out", str(tmp_path / "a.html"), "--json"])
    assert (done.exit_code, json.loads(done.stdout)) == (0, {"report": str(tmp_path / "a.html")})
    assert (tmp_path / "a.html").exists()
    assert set(data_of((tmp_path / "a.html").read_text())["histories"]) == {"node0", "node1"}


def test_folder_without_results_is_rejected_with_a_remedy(tmp_path):
    with raises("report.no-results"):
        report.write(tmp_path)
    (tmp_path / "summary.json").write_text("{")
    with raises("file.not-json"):
        report.write(tmp_path)
    (tmp_path / "summary.json").write_text("[]")
    with raises("file.not-a-json-object"):
        report.write(tmp_path)
    with raises("file.not-writable", match="--out"):
        report.write(an_experiment(tmp_path / "run"), tmp_path / "none" / "x.html")


@pytest.mark.nightly
def test_report_renders_without_network_requests(tmp_path):
    (tmp_path / "chromium").mkdir()
    files = [report.write(make(tmp_path / make.__name__)) for make in (a_testnet, an_experiment)]

    comparison = asdict(compare([0] * 20, [1] * 20, [0] * 20, [EVIL, "other"]))
    samples = {"has": 80, "trains_on": 60, "tests_on": 20}
    result = {"name": "a", "comparison": comparison, "samples": samples, "data_notes": [EVIL]}
    (tmp_path / "result.json").write_text(json.dumps(result))

    async def work(browser):
        async with tab(browser, report.write(tmp_path).as_uri()) as page:
            await page.until("document.readyState === 'complete'")
            shown = await page.text("#joining")
            assert all(part in shown for part in ("training alone is better", f"class {EVIL}", "samples of 'other'"))
            assert page.errors == []
        for file, expected in zip(files, (["node0", "90.0 %"], [f"rule {EVIL}", "alie"]), strict=True):
            async with tab(browser, file.as_uri()) as page:
                await page.until("document.readyState === 'complete'")
                cells = "[...document.querySelector('#rows').rows[1].cells]"
                assert await page.js(f"{cells}.slice(0, 2).map(one => one.innerText)") == expected
                assert await page.js("document.querySelectorAll(':is(#accuracy, #courses) .main-svg').length") > 0
                assert await page.js("document.querySelectorAll('img, [onerror]').length") == 0
                assert await page.js("window.owned") is None
                assert page.errors == []
                assert {one for one in page.requests if not one.startswith(("data:", "blob:"))} == {file.as_uri()}
        async with tab(browser, files[0].as_uri()) as page:
            await page.until("document.readyState === 'complete'")
            assert not re.search("insufficient|MiB|exit", await page.text("#rows"))
            last = await page.js("[...document.querySelectorAll('section')].at(-1).innerText")
            assert all(words in last for words in ("MiB out", "exit code"))
            assert "Stored by node0, node1." in await page.text("#evidence")
            await page.choose("#observer", "node1")
            assert await page.js("document.querySelector('#distance').data[1].z[0].length") == 20
            assert await page.js("document.querySelector('#distance').layout.xaxis.range[0]") == -0.5

    with chromium(tmp_path / "chromium") as browser:
        asyncio.run(work(browser))
