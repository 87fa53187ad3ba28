import asyncio
import json

import numpy as np
import pandas as pd
import pytest

from p2pnode.cli.operate.doctor import examine
from p2pnode.config.site.home import Home
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.testnet.provider import free_ports
from tests.outputs import mismatches
from tests.running_nodes import run_homes

pytestmark = pytest.mark.long


@pytest.fixture
def tables(tmp_path, monkeypatch):
    """Three sites in three formats. The first has small animals only."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"mass": rng.normal(4000, 500, 360).round(1), "sex": rng.choice(["f", "m"], 360)})
    rows["size"] = np.where(rows.mass > 4000, "large", "small")
    rows["food"] = (rows.mass / 10 + 40 * (rows.sex == "m")).round(2)
    rows[:120].query("size == 'small'").to_csv("a.csv", index=False, sep=";", decimal=",")
    rows[120:240].iloc[:, ::-1].to_excel("b.xlsx", index=False)
    rows[240:].to_parquet("c.parquet")
    return ["--table=a.csv", "--table=b.xlsx", "--table=c.parquet"]


@pytest.fixture
def done(call):
    def run(*arguments):
        code, out, err = call(*arguments)
        assert code == 0, err
        return out

    return run


def addresses(names):
    return [f"--address={name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)]


def test_testnet_of_tables_withstands_false_statistics(tables, done, tmp_path, warm):
    attack = "--byzantine=1", "--attack=false-statistics"
    shown = done("testnet", *tables, "--target=size", *attack, "--steps=8", "--out=run")
    for words in ("Was it worth joining? AUC", "commonest class", "Calibration", "mass, per unit"):
        assert words in shown
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert mismatches(summary, SummaryJson) == []
    worth = summary["joining"]
    assert min(worth["all"]["joined"], worth["all"]["pooled"]) > 0.85 > worth["sites"][0]["alone_on_all"]
    assert "did not help" in worth["sites"][0]["comparison"]["summary"]
    agreed = json.loads((tmp_path / "run/node0/data.json").read_text())["statistics"]
    centre, scale, *_, sites = np.frombuffer(bytes.fromhex(agreed))[:5]
    assert (3500 < centre < 4200, 300 < scale < 700, sites) == (True, True, 4)
    for node in ("node0", "node2"):
        done("export", f"run/{node}", node)
    assert (tmp_path / "node0").read_bytes() == (tmp_path / "node2").read_bytes()
    for folder in ("run", "run/node0"):
        assert "Joining did not help" in (tmp_path / done("report", folder).strip()).read_text()


def test_asynchronous_recipe_gets_the_statistics_in_its_genesis(tables, done):
    done("init", "n", *addresses("ab"), *tables[1:], "--target=size", "--recipe=trimmed")
    schema = json.loads(done("genesis", "show", "n/genesis.json", "--json"))["data"]
    mass = schema["columns"][-1]
    assert (schema["statistics"], mass["centre"], mass["scale"]) == pytest.approx(("schema", 4000, 500), abs=100)


def test_regression_from_an_edited_schema_to_predictions(tables, done, tmp_path):
    schema = done("schema", "b.xlsx", "--target=food", "--ignore=size")
    (tmp_path / "schema.toml").write_text(schema.replace('"linear"', '"mlp"'))
    done("init", "n", *addresses("ab"), *tables[:2], "--schema=schema.toml", "--steps=20")
    result, _ = asyncio.run(run_homes([Home(tmp_path / "n" / name) for name in "ab"]))
    assert result.comparison.measure == "mean absolute error"
    assert 0.3 < result.comparison.overall.joined < 6
    done("export", "n/a", "model")
    (tmp_path / "n").rename(tmp_path / "gone")
    (tmp_path / "new.csv").write_text("Sex,Mass\nM,3500\nF,4200\n")
    found = json.loads(done("predict", "model", "new.csv", "--json"))
    assert [row["predicted food"] for row in found] == pytest.approx([390, 420], abs=10)


def test_doctor_and_start_check_the_table(tables, done, call, tmp_path):
    done("init", "n", *addresses("a"), "--table=a.csv", "--target=sex")
    home = Home(tmp_path / "n/a")
    assert any("trains on" in one.message for one in examine(home, 0.1))
    table = home.path / "table/a.csv"
    table.write_text("mass;sex;food\n1;f;1\nheavy;m;2\n")
    place = f"{table}, row 3, column 'mass'"
    assert [one.verdict for one in examine(home, 0.1) if place in one.message] == ["bad"]
    code, _, err = call("run", home.path)
    assert (code, place in err) == (2, True)


def test_private_network_takes_its_statistics_from_the_schema(tables, done, rejected, tmp_path):
    init = "init", "n", *addresses("a"), "--table=b.xlsx", "--privacy=8", "--steps=3"
    schema = done("schema", "b.xlsx", "--target=size", "--ignore=food")
    (tmp_path / "s").write_text('statistics = "agreed"\n' + schema)
    assert "reveal each site's exact means" in rejected(*init, "--schema=s")
    (tmp_path / "s").write_text(
        'statistics = "schema"\n' + schema.replace('"mass"', '"mass"\ncentre = 4000\nscale = 500')
    )
    done(*init, "--schema=s")
    (result,) = asyncio.run(run_homes([Home(tmp_path / "n/a")]))
    assert result.accuracy > 0.7
    assert json.loads((tmp_path / "n/a/data.json").read_text())["statistics"] is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--table=a.csv", "--target is missing"),
        ("--target=sex", "there is no --table"),
        ("--table=a.csv --target=sexx", "did you mean 'sex'"),
        ("--table=a.csv --target=sex --alpha=1", "--alpha 1: the tables are the task"),
        ("--table=a.csv --target=sex --nodes=3", "the tables and --byzantine make 1"),
        ("--standardize", "your own code"),
    ],
)
def test_options_that_would_be_ignored_are_refused(tables, rejected, options, message):
    assert message in rejected("testnet", *options.split())


def write_sites(sizes, columns):
    rng = np.random.default_rng(0)
    for site, size in enumerate(sizes):
        pd.DataFrame(columns(rng, site, size)).round(3).to_csv(f"{site}.csv", index=False)
    return [f"--table={site}.csv" for site in range(len(sizes))]


def unequal(rng, site, size):
    ill = (rng.random(size) < (0.5 if site else 0.05)).astype(int)
    return {"marker": rng.normal(size=size) + ill, "ill": ill}


@pytest.mark.nightly
def test_unequal_sites_get_the_risks_of_a_pooled_analysis(tables, done, tmp_path):
    from sklearn.linear_model import LogisticRegression

    done("init", "n", *addresses("ab"), *write_sites((3000, 300), unequal), "--target=ill")
    large, small = asyncio.run(run_homes([Home(tmp_path / "n" / name) for name in "ab"]))
    done("export", "n/a", "model")
    (rows := pd.concat(map(pd.read_csv, ("0.csv", "1.csv")))).to_csv("all.csv", index=False)
    risks = [row["probability of 1"] for row in json.loads(done("predict", "model", "all.csv", "--json"))]
    assert np.mean(risks) == pytest.approx(rows.ill.mean(), abs=0.02)
    slope = json.loads(done("coefficients", "model", "--json"))["coefficients"][1]["value"]
    assert slope == pytest.approx(LogisticRegression().fit(rows[["marker"]], rows.ill).coef_[0, 0], abs=0.15)
    assert slope == pytest.approx(large.comparison.coefficients[1].value)
    assert (large.comparison.measures["AUC"].joined > 0.65, large.comparison.guessing > 0.9) == (True, True)
    assert "--calibrate" in small.comparison.advice[0]


@pytest.mark.parametrize(("option", "told"), [("--f=1", True), ("--average-samples=0", False)])
def test_unequal_sites_count_alike_under_a_defence_or_on_request(tables, call, tmp_path, option, told):
    sites = write_sites((900, 50, 50, 50), unequal)
    err = call("init", "n", *addresses("abcd"), *sites, "--target=ill", "--no-newton", option)[2]
    assert json.loads((tmp_path / "n/genesis.json").read_text())["training"]["average_samples"] is None
    assert ("--average-samples" in err, "--calibrate" in err) == (told, told)


def test_site_learns_that_the_mlp_beats_its_linear_model(tables, done, tmp_path):
    def curved(rng, _, size):
        return {"dose": (dose := rng.normal(size=size)), "noise": rng.normal(size=size), "effect": np.abs(dose)}

    done("init", "n", *addresses("a"), *write_sites([400], curved), "--target=effect", "--steps=15")
    (result,) = asyncio.run(run_homes([Home(tmp_path / "n/a")]))
    assert result.comparison.models.linear < 0.2 < 0.9 < result.comparison.models.mlp
    assert "--model mlp" in result.comparison.advice[-1]
    assert mismatches(json.loads(Home(tmp_path / "n/a").result.read_text()), ResultJson) == []


def test_encoding_reaches_the_node(tables, done, tmp_path):
    (tmp_path / "ru.csv").write_text("пол,ill\n" + "муж,1\nжен,0\n" * 20, encoding="cp1251")
    done("init", "n", *addresses("a"), "--table=ru.csv", "--target=ill", "--encoding=cp1251")
    assert any("trains on" in one.message for one in examine(Home(tmp_path / "n/a"), 0.1))
