import asyncio
import json

import numpy as np
import pandas as pd
import pytest

from p2pnode.cli.doctor import examine
from p2pnode.config.home import Home
from p2pnode.testbed.testnet.provider import free_ports
from tests.running_nodes import run_homes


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


def test_testnet_of_tables_withstands_false_statistics(tables, done, tmp_path):
    attack = "--byzantine=1", "--attack=false-statistics"
    assert "Was it worth joining?" in done("testnet", *tables, "--target=size", *attack, "--steps=8", "--out=run")
    worth = json.loads((tmp_path / "run/summary.json").read_text())["joining"]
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
    assert "would reveal single rows" in rejected(*init, "--target=size")
    schema = done("schema", "b.xlsx", "--target=size", "--ignore=food")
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
        ("--table=a.csv --target=sex --alpha=1", "--alpha: the tables are the task"),
        ("--table=a.csv --target=sex --nodes=3", "the tables and --byzantine make 1"),
        ("--standardize", "your own --task"),
    ],
)
def test_options_that_would_be_ignored_are_refused(tables, rejected, options, message):
    assert message in rejected("testnet", *options.split())
