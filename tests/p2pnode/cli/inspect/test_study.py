"""The study's first table, from the rounds of real workers to the page and the CSV file."""

import csv
import json
import re
import shutil
import struct

import numpy as np
import pandas as pd
import pytest
import uvloop

from p2pnode.cli.inspect import report, study
from p2pnode.config.genesis import Genesis
from p2pnode.monitoring.log import open_log
from p2pnode.node.runtime.build import build_node
from p2pnode.sitedata.class_counts import report as counts_report
from p2pnode.sitedata.cohort import ClaimRecorder, read_record
from p2pnode.sitedata.tables.rows import load_table
from p2pnode.storage.homes import run_changes
from tests.continued import task_of
from tests.loopback import found_network
from tests.p2pnode.cli.inspect.test_report import SUMMARY
from tests.p2pnode.node.rounds.scores.test_scoreboard import state
from tests.raising import raises
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long


WARDS = ["=1+1", "<img src=x>", "east"]
DOSE = "@dose<b>"
SCHEMA = {
    "statistics": "agreed",
    "target": {"name": "ill", "categories": ["no", "yes"]},
    "columns": [{"name": "age"}, {"name": DOSE}, {"name": "ward", "categories": WARDS}],
}
WEIGHTED = {"average_samples": 60.0}
BALANCED = {"balance": True, "class_shares": "agreed"}


def rows_of(site, seed=0):
    """Each site has another size and age, empty cells, and three rows without a target. The last has two doses."""
    rng, size = np.random.default_rng([seed, site]), 50 + 30 * site
    rows = pd.DataFrame(
        {
            "age": rng.normal(40 + 15 * site, 5 + site, size).round(1),
            DOSE: rng.normal(-3, 1, size).round(2),
            "ward": rng.choice([*WARDS, None], size),
            "ill": rng.choice(["no", "yes"], size),
        }
    )
    rows.loc[2 if site == 2 else 40 :, DOSE] = None
    rows.loc[size - 3 :, "ill"] = None
    return rows


def labelled(*sites):
    return pd.concat(map(rows_of, sites)).dropna(subset="ill")


def network(folder, recipe=None, schema=SCHEMA, **training):
    training = {"task": "table", "data": schema, **training}
    recipe = {"name": "consensus", "local_steps": 1, **(recipe or {})}
    genesis, homes = found_network(folder, 3, steps=2, recipe=recipe, training=training, compare=False)
    for site, home in enumerate(homes):
        rows_of(site).to_csv(home.path / "rows.csv", index=False)
        home.config.write_text('table = "rows.csv"\n' + home.config.read_text())
    return genesis, homes


def take_round(workers):
    slot = workers[0].position
    payloads = {member: worker.propose(slot, lambda: False) for member, worker in enumerate(workers)}
    for worker in workers:
        worker.apply(slot, payloads)
    return [payload.tobytes() for payload in payloads.values()]


def groups_of(home, genesis):
    return study.of_site(home, genesis, home.path.name)["groups"]


def training_rows(home, genesis):
    table = load_table(genesis.training.data, home.path / "rows.csv", None, None, by_schema=True)
    return pd.DataFrame(table.train, columns=["age", DOSE, "ward", "ill"])


def text_of(file):
    section = re.search(r'<section aria-labelledby="study-heading".*?</section>', file.read_text())[0]
    return " ".join(re.sub("<[^>]*>", " ", section).split())


def assert_exact(group, rows):
    assert (group["source"], group["rows"]) == ("exact", len(rows))
    for name in ("age", DOSE):
        cells = rows[name]
        expected = {"mean": cells.mean(), "sample_sd": cells.std(), "population_sd": cells.std(ddof=0)}
        assert group["columns"][name] == pytest.approx(expected | {"empty": cells.isna().sum()}, rel=1e-12)
    for name in ("ward", "ill"):
        assert group["columns"][name] == {"counts": dict(rows[name].value_counts()), "empty": rows[name].isna().sum()}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A testnet's folder after a run in which the sites count by their rows."""
    folder = tmp_path_factory.mktemp("study") / "run"
    genesis, homes = network(folder, **WEIGHTED)

    async def work():
        await run_all(*(build_node(home, open_log(home.log, home.path.name)) for home in homes))

    uvloop.run(work())
    (folder / "summary.json").write_text(json.dumps(SUMMARY))
    return folder, genesis, homes


@pytest.fixture
def copied(finished, tmp_path):
    folder, genesis, homes = finished
    shutil.copytree(folder, tmp_path / "run")
    return tmp_path / "run", genesis, [type(home)(tmp_path / "run" / home.path.name) for home in homes]


def test_site_has_its_own_rows_exactly_and_the_training_rows_of_its_peers_as_claimed(finished):
    _, genesis, homes = finished
    own, *shared, total = groups_of(homes[0], genesis)
    assert_exact(own, labelled(0))
    assert own["left_out"] == 3
    assert [group["source"] for group in shared] == ["sent", "claimed", "claimed"]
    trained = [training_rows(home, genesis) for home in homes]
    for group, rows in zip([*shared, total], [*trained, pd.concat(trained)], strict=True):
        gap, age = "unknown" if group is total else "not shared", rows.age
        expected = {"mean": age.mean(), "population_sd": age.std(ddof=0), "sample_sd": gap, "empty": gap}
        assert (group["rows"], group["columns"]["age"]) == (len(rows), pytest.approx(expected, abs=1e-10))
        assert group["columns"]["ward"] == {"counts": dict.fromkeys(WARDS, gap), "empty": gap}
    assert [group["columns"][DOSE]["mean"] for group in (shared[2], total)] == ["too few values", "unknown"]


def test_testnet_has_each_honest_site_and_the_total_of_their_rows(finished):
    *sites, total = study.of_testnet(finished[0], ["node0", "node1", "node2"])["groups"]
    for site, group in enumerate(sites):
        assert_exact(group, labelled(site))
    assert_exact(total, labelled(0, 1, 2))
    assert total["left_out"] == 9


def test_testnet_leaves_out_its_attackers(copied):
    folder = copied[0]
    (folder / "summary.json").write_text(json.dumps(SUMMARY | {"honest": SUMMARY["honest"][:2]}))
    *sites, total = report.make(folder)["study_table"]["groups"]
    assert [group["site"] for group in sites] == ["node0", "node1"]
    assert_exact(total, labelled(0, 1))


def test_own_figures_are_in_no_other_file_of_any_home(finished):
    folder, genesis, homes = finished
    mean = read_record(homes[0], genesis).own.columns[0].mean
    forms = repr(mean)[:10].encode(), struct.pack("<d", mean), struct.pack("<d", mean).hex().encode()
    files = [file for file in folder.rglob("*") if file.is_file()]
    assert [file for file in files if any(form in file.read_bytes() for form in forms)] == [homes[0].cohort]


def test_site_sends_the_same_bytes_without_the_table(tmp_path, monkeypatch):
    def sent(homes):
        workers = [make(home).worker for home in homes]
        return [take_round(workers) for _ in range(3)]

    _, homes = network(tmp_path / "with", **WEIGHTED, **BALANCED)
    shutil.copytree(tmp_path / "with", tmp_path / "without")
    others = [type(home)(tmp_path / "without" / home.path.name) for home in homes]
    with_table = sent(homes)
    monkeypatch.setattr("p2pnode.sitedata.tables.task.summarize", lambda *_: None)
    assert sent(others) == with_table
    assert (homes[0].cohort.exists(), others[0].cohort.exists()) == (True, False)


def test_claims_survive_a_restart_and_a_site_that_missed_the_opening_says_so(tmp_path):
    genesis, homes = network(tmp_path, **BALANCED)
    nodes = [make(home) for home in homes]
    workers = [node.worker for node in nodes]
    take_round(workers[:2])
    workers[2].adopt(workers[0].position, state(workers[0]))
    workers[0].save()
    rows_of(0, seed=1).to_csv(homes[0].path / "rows.csv", index=False)
    make(homes[0])
    own, _, peer, late, total = groups_of(homes[0], genesis)
    assert_exact(own, rows_of(0, seed=1).dropna(subset="ill"))
    trained = training_rows(homes[1], genesis)
    assert peer["columns"]["age"]["mean"] == pytest.approx(trained.age.mean())
    assert (peer["rows"], peer["columns"]["ill"]["counts"]["yes"]) == (len(trained), trained.ill.sum())
    assert (late["rows"], late["columns"]["age"]["mean"]) == ("not received", "not received")
    assert (total["rows"], total["columns"]["age"]["mean"]) == ("unknown", "unknown")
    assert {group["columns"]["age"]["mean"] for group in groups_of(homes[2], genesis)[1:-1]} == {"not received"}


FIXED = {"centre": 0.0, "scale": 50.0}
STATED = SCHEMA | {"statistics": "schema", "columns": [{"name": "age", **FIXED}, {"name": DOSE, **FIXED}]}


@pytest.mark.parametrize(
    ("settings", "shares_means"),
    [
        ({}, True),
        ({"recipe": {"secure_aggregation": True}, **WEIGHTED}, True),
        ({"schema": STATED, "privacy": 4.0}, False),
    ],
    ids=["equal weights", "masks", "privacy"],
)
def test_figures_that_the_network_does_not_send_are_not_guessed(tmp_path, settings, shares_means):
    genesis, homes = network(tmp_path, **settings)
    workers = [make(home).worker for home in homes]
    if shares_means:
        take_round(workers)
    own, *others = groups_of(homes[0], genesis)
    assert own["columns"]["age"]["mean"] == pytest.approx(labelled(0).age.mean())
    peers = [group for group in others if group["source"] == "claimed"]
    assert [group["rows"] for group in peers] == ["not shared"] * 2
    assert [group["columns"]["age"]["mean"] != "not shared" for group in peers] == [shares_means] * 2
    totals = [group["columns"]["age"]["mean"] for group in others if group["source"] == "pooled"]
    assert totals == ["unknown"] * shares_means


@pytest.mark.parametrize("lie", [(np.nan, 1), (np.inf, 1), (1e300, 1), (1, -1), (1, 1e300), (1,), (1, 1, 1)], ids=str)
def test_absurd_statistics_are_shown_as_invalid(copied, lie):
    _, _, homes = copied
    record = json.loads(homes[0].cohort.read_text())
    record["claims"]["node1"] = {"statistics": np.array(lie * 2, "<f8").tobytes().hex(), "rows": 2**64 - 1}
    homes[0].cohort.write_text(json.dumps(record))
    *_, liar, honest, total = groups_of(homes[0], copied[1])
    assert [(one["rows"], one["columns"]["age"]["mean"]) for one in (liar, total)] == [
        ("invalid",) * 2,
        ("unknown",) * 2,
    ]
    assert honest["columns"]["age"]["mean"] == pytest.approx(70, abs=3)


def test_absurd_counts_are_invalid_and_a_member_cannot_change_its_claim(tmp_path):
    genesis, homes = network(tmp_path, **BALANCED)
    make(homes[0])
    recorder, huge = ClaimRecorder(homes[0], genesis), np.full(4, 1e30).tobytes()
    recorder.opened({0: huge + counts_report([5]), 1: huge + counts_report([1, 2, 3]), 2: b"\xff" * 8032})
    recorder.opened({0: huge + counts_report([6])})
    content = study.of_site(homes[0], genesis, "node0")
    healthy = [group["columns"]["ill"]["counts"]["no"] for group in content["groups"][1:]]
    assert healthy == [5, "invalid", "invalid", "unknown"]
    assert "1e+30 (1e+30)" in report.site_page.study_table(content)


def test_damaged_record_is_named_by_the_report_and_does_not_stop_the_node(tmp_path):
    genesis, (home, *_) = network(tmp_path)
    home.cohort.write_text("{")
    with raises("file.not-json", match=r"cohort\.json.*delete"):
        groups_of(home, genesis)
    make(home)
    assert_exact(groups_of(home, genesis)[0], labelled(0))


def test_pages_label_the_figures_and_escape_the_names(copied):
    folder, _, homes = copied
    page, age = report.write(homes[0].path), labelled(0).age
    expected = [
        "is this site’s own, and has not been shared",
        "rows (node0) all rows, exact rows (node0) training rows, as sent rows (node1) training rows, as claimed",
        f"age, mean (SD) {age.mean():.2f} ({age.std():.2f})",
        "&lt;img src=x&gt;",
        "a Byzantine member can falsify them",
    ]
    assert [words for words in expected if words not in text_of(page)] == []
    assert not any(name in page.read_text() for name in (DOSE, WARDS[1]))
    assert "rows 47 77 107 231" in text_of(report.write(folder))


def test_figures_of_one_row_have_the_same_decimals(copied):
    row = re.search(r"age, mean \(SD\) (.*?) empty cells", text_of(report.write(copied[0])))[1]
    assert [len(decimals) for decimals in re.findall(r"\.(\d+)", row)] == [2] * 8  # the SD of all sites is above 10


@pytest.mark.parametrize("low", [0, 1])
def test_column_of_two_values_is_counted_and_a_site_without_figures_has_no_column(low):
    sexes = np.repeat([low, low + 1], [30, 60])
    figures = {"mean": sexes.mean(), "sample_sd": sexes.std(ddof=1), "population_sd": sexes.std(), "empty": 10}
    own = {"site": "a", "source": "exact", "rows": 100, "left_out": 0}
    own["columns"] = {"sex": figures, "dose": figures | {"mean": low + 0.5}}
    peer = {"site": "b", "source": "claimed", "rows": "not shared", "left_out": "not shared"}
    peer["columns"] = {name: dict.fromkeys(figures, "not shared") for name in own["columns"]}
    html = report.site_page.study_table({"groups": [own, peer], "notes": [""]})
    text = " ".join(re.sub("<[^>]*>", " ", html).split())
    assert f"sex = {low + 1} 60 (60.0 %) empty cells 10 (10.0 %) dose (the target), mean (SD)" in text
    assert "as claimed" not in text


def test_page_defines_the_pull_once(copied):
    note = re.search('id="members-note">(.*?)</p>', report.write(copied[2][0].path).read_text())[1]
    assert (note.count("The pull is"), "weight by samples" in note) == (1, True)


def test_page_says_what_the_calibration_is_of(copied):
    page = report.write(copied[2][0].path).read_text()
    assert re.search(r"calibration here</dt><dd>the risk of \S+ill = yes\S+: [\d.]+% predicted", page)


def test_csv_has_unrounded_figures_and_no_formula(copied, call, tmp_path):
    code, out, _ = call("report", copied[0], "--csv", tmp_path / "t.csv", "--json")
    assert (code, json.loads(out)["csv"]) == (0, str(tmp_path / "t.csv"))
    head, *lines = csv.reader((tmp_path / "t.csv").read_text(encoding="utf-8-sig").splitlines())
    total, rows = {tuple(line[:3]): line[-1] for line in lines}, labelled(0, 1, 2)
    assert head[-1] == "all sites: all rows, exact"
    assert float(total[f"'{DOSE}", "", "mean"]) == pytest.approx(rows[DOSE].mean(), rel=1e-12)
    assert int(total["ward", "'=1+1", "count"]) == (rows.ward == "=1+1").sum()
    assert report.make(copied[0], csv=tmp_path / "t.csv")["study_table"] == json.loads(out)["study_table"]


@pytest.mark.parametrize("withheld", [0, 1, 47])
def test_table_has_no_exact_figures_beside_estimates_that_lack_rows(copied, withheld):
    folder, genesis, homes = copied
    sites = report.make(folder)["study_table"]["groups"]
    for at in 0, -1:
        sites[at] = sites[at] | {"rows": sites[at]["rows"] - withheld}
    of_testnet = study.of_testnet(folder, [home.path.name for home in homes], {"sites": sites})
    for table in of_testnet, study.of_site(homes[0], genesis, "node0", {"sites": sites}):
        assert any(group["source"] == "exact" for group in table["groups"]) == (not withheld)
        assert table["groups"][0]["left_out"] == 3


def test_csv_does_not_overwrite_a_table(copied):
    table = copied[2][0].path / "rows.csv"
    before = table.read_bytes()
    with raises("file.exists", match="--csv"):
        report.make(copied[0], csv=table)
    assert table.read_bytes() == before


@pytest.mark.parametrize("name", ["table.xlsx", "table.DOCX", "table.tsv"])
def test_csv_under_the_name_of_another_format_gets_a_warning(copied, call, tmp_path, name):
    code, _, err = call("report", copied[0], "--csv", tmp_path / name)
    assert (code, "holds CSV. Remedy: name it table.csv" in err) == (0, True)


@pytest.mark.parametrize(("name", "warns"), [("page.pdf", True), ("page.htm", False), ("page", False)])
def test_report_under_the_name_of_another_format_gets_a_warning(copied, call, tmp_path, name, warns):
    code, _, err = call("report", copied[0], "--out", tmp_path / name)
    assert (code, "the file holds HTML" in err) == (0, warns)


def test_homes_of_earlier_releases_say_that_they_have_no_table(copied, tmp_path):
    folder, _, homes = copied
    homes[0].cohort.unlink()
    groups = report.make(folder)["study_table"]["groups"]
    assert [group["rows"] for group in groups] == ["unknown", 77, 107, "unknown"]
    for home in homes[1:]:
        home.cohort.unlink()
    for place in (folder, homes[0].path):
        assert "This run has no such table" in text_of(report.write(place))
        with raises("report.no-cohort", match="--csv"):
            report.make(place, csv=tmp_path / "t.csv")


def test_restart_after_corrections_and_new_rows_scores_only_on_earlier_test_rows(copied):
    _, _, (_, home, _) = copied
    before = task_of(home).test.tensors[0].tolist()
    corrected = rows_of(1).assign(age=lambda rows: rows.age + (rows.index < 20))
    for rows in corrected, corrected[3:], pd.concat([corrected[3:], rows_of(1, seed=1)]):
        rows.to_csv(home.path / "rows.csv", index=False)
        make(home)
        assert all(row in before for row in task_of(home).test.tensors[0].tolist())


def test_finished_run_keeps_its_table_when_the_rows_change_and_another_run_begins(copied):
    folder, genesis, homes = copied
    home, before = homes[0], groups_of(homes[0], genesis)
    rows_of(0, seed=1).to_csv(home.path / "rows.csv", index=False)
    with raises("data.split-changed", match="split.json"):
        make(home)
    home.split.unlink()
    make(home)
    following = Genesis.model_validate(genesis.model_dump() | {"seed": 1})
    run_changes.replace_genesis(home, following, None)
    make(home)
    assert_exact(groups_of(home, following)[0], rows_of(0, seed=1).dropna(subset="ill"))
    assert report.make(home.path, run=1)["study_table"]["groups"] == before
    assert report.make(folder)["study_table"]["groups"][0] == before[0]


def test_table_that_is_its_own_test_table_counts_once(tmp_path):
    _, (home, *_) = network(tmp_path)
    split = task_of(home).site.cohort
    home.config.write_text('test_table = "rows.csv"\n' + home.config.read_text())
    whole = task_of(home).site.cohort
    assert (whole.rows, whole.left_out, whole.columns[2:]) == (47, 3, split.columns[2:])
