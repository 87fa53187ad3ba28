import json

import numpy as np
import pytest
import torch

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.loop.requirements import require_loop_network
from p2pnode.node.task_code import needs_code
from p2pnode.sitedata.schema_file import schema_text
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from p2pnode.sitedata.tables.task import table_module
from p2pnode.training.parameters import weights
from tests.continued import add_rows, homes_in, places, table_of, task_of
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def exported(tmp_path, monkeypatch):
    """Writes a table, and a model of it as `export` would. Returns the schema."""
    monkeypatch.chdir(tmp_path)

    def write(target="ill", model="linear"):
        hints = Hints(target, (), ("days" if target == "ill" else "ill",), ())
        schema = infer_schema([add_rows(tmp_path / "t.csv", 1, 200)], hints)[0].with_model(model)
        schema = schema.model_copy(update={"statistics": "agreed"})
        module, numbers = table_module(schema), len(schema.quantities)
        for parameter in module.parameters():
            torch.nn.init.normal_(parameter, std=0.2)
        scaler = Scaler((50.1, 69.7, 20.3)[:numbers], (9.9, 9.1, 5.2)[:numbers])
        weights.write(tmp_path / "m", module, {"task": "table", **data_metadata(schema, scaler)})
        return schema

    return write


@pytest.fixture
def init(call, tmp_path):
    def run(*options):
        code, out, err = call("init", "net", *places(), "--table=t.csv", "--start=m", *options)
        assert code == 0, err
        return homes_in(tmp_path / "net")[0], out + err

    return run


@pytest.mark.parametrize(
    ("target", "model", "recipe"),
    [("ill", "linear", "consensus"), ("ill", "mlp", "trimmed"), ("days", "mlp", "consensus")],
)
def test_network_begins_with_the_same_function_after_new_rows(exported, init, tmp_path, target, model, recipe):
    schema = exported(target, model)
    old = load_table(schema, tmp_path / "t.csv", None, None, by_schema=True)
    add_rows(tmp_path / "t.csv", 2, 400, shift=2.0)
    home, said = init(f"--recipe={recipe}", f"--target={target}")
    task, rows = task_of(home), load_table(schema, table_of(home), None, None, by_schema=True).test
    expected = TableModel.load(tmp_path / "m").predict(rows)
    assert np.isnan(rows).any()
    assert expected.std(0).min() > 0.01
    np.testing.assert_allclose(task.score(task.model(5)).outputs, expected, rtol=1e-4)
    assert {row.tobytes() for row in old.train}.isdisjoint(row.tobytes() for row in rows)
    assert task.opening is None
    assert "mean and the deviation" not in said
    assert "p2pnode run HOME" in said


def test_site_without_the_weights_refuses_and_needs_no_code(exported, init):
    exported()
    home, _ = init()
    genesis = Genesis.load(home.genesis)
    assert not needs_code(genesis, NodeConfig.load(home.config))
    with raises("attach.built-in-task", match="task table"):
        require_loop_network(genesis, home)
    home.start.unlink()
    with raises("model.other-initial-weights"):
        task_of(home)


def test_training_alone_begins_with_the_same_model(exported, init):
    exported()
    home, _ = init("--lr=1e-9", "--steps=1")
    task = task_of(home).comparing(None)
    alone = task.trained([task], NodeConfig.load(home.config), lambda: False)
    np.testing.assert_allclose(task.score(alone).outputs, task.score(task.model(0)).outputs, rtol=1e-4)
    assert (
        task.compare(alone, NodeConfig.load(home.config), lambda: False, lambda _, one: task.score(one)).models is None
    )


def test_consent_names_the_model_and_no_statistics_of_this_site(exported, init, call):
    exported()
    shown = " ".join(call("genesis", "show", init("--no-newton")[0].path)[1].split())
    assert "a trained model, with each column's centre and scale" in shown
    assert "standard deviation" not in shown


def test_scaling_must_fit_the_schema(exported, init):
    exported()
    values = json.loads(init()[0].genesis.read_bytes())
    values["training"]["model"]["scaling"] = {"centre": [0.0], "scale": [1.0]}
    with raises("genesis.scaling-mismatch"):
        Genesis.checked(values, "offer")


def test_private_run_keeps_the_models_statistics_and_says_that_its_budget_lacks_them(exported, call, tmp_path):
    exported()
    code, _, err = call("init", "net", *places(), "--table=t.csv", "--start=m", "--privacy=3")
    assert (code, "does not protect the data behind the initial weights" in " ".join(err.split())) == (0, True)
    assert not Genesis.load(tmp_path / "net/genesis.json").training.opens


def test_column_far_from_the_models_statistics_gets_a_note(exported, init, tmp_path):
    exported()
    add_rows(tmp_path / "t.csv", 2, 400, shift=6.0)
    assert any("most values of 'y' lie far" in note for note in task_of(init()[0]).site.notes)


@pytest.mark.parametrize(
    ("option", "cause"),
    [
        ("--model=mlp", "it is a linear model, but the network would train an MLP"),
        ("--target=days", "it predicts 'ill'"),
        ("--ignore=y", "it reads 'y'"),
        ("--categories=x", "it has no categories of 'x'"),
    ],
)
def test_option_for_another_model_is_refused(exported, rejected, option, cause):
    exported()
    assert cause in rejected("init", "net", *places(), "--table=t.csv", "--start=m", option)


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (lambda x, y, ward: (y, x, ward), "its columns in the order 'x', 'y', 'ward'"),
        (lambda x, y, ward: (x, ward), "it reads 'y', which the schema lacks"),
        (lambda x, y, ward: (x, y, ward.model_copy(update={"categories": ("w", "e")})), "it reads 'ward' ('e', 'w')"),
    ],
)
def test_schema_that_gives_the_weights_another_meaning_is_refused(exported, rejected, tmp_path, edit, cause):
    schema = exported()
    text = schema_text(schema.model_copy(update={"columns": edit(*schema.columns)}))
    (tmp_path / "s.toml").write_text(text, encoding="utf-8")
    assert cause in rejected("init", "net", *places(), "--schema=s.toml", "--start=m")


def test_weights_without_a_schema_are_refused_for_tables(exported, rejected, tmp_path):
    weights.write(tmp_path / "m", table_module(exported()), {})
    assert "it is no model of tables" in rejected("init", "net", *places(), "--table=t.csv", "--start=m")


def test_file_alone_makes_a_network_of_tables(exported, call, tmp_path):
    schema = exported()
    assert call("init", "net", *places(), "--start=m")[0] == 0
    assert Genesis.load(tmp_path / "net/genesis.json").training.data == schema


@pytest.mark.parametrize(("threshold", "code"), [("20", 0), ("2e1", 0), ("+20.", 0), ("21", 2)])
def test_threshold_of_a_models_target_may_be_repeated_in_any_spelling(exported, call, threshold, code):
    exported("days>20")
    assert call("init", "net", *places(), "--table=t.csv", "--start=m", f"--target=days>{threshold}")[0] == code
