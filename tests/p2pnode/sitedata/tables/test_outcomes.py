"""Cox and Poisson models, from the options to the coefficients and the predictions."""

import io
import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.numpy import save_file
from scipy.optimize import minimize
from scipy.stats import poisson

from p2pnode.cli.inspect import study
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.final_weights.own_training import OwnTraining
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.scores.examiner import TrainerExaminer
from p2pnode.node.runtime.task_setup import build_trainer
from p2pnode.sitedata.cohort import record_own
from p2pnode.sitedata.schema_file import load_schema, schema_text
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler, combine
from p2pnode.sitedata.tables.pooled import on_all_rows
from p2pnode.sitedata.tables.rows import labels, load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from p2pnode.testbed.attacks.label_flipping import flipped
from p2pnode.updates.payload import Claim
from tests.clinical_tables import counts, partial_likelihood, survival
from tests.continued import homes_in, places, table_of, task_of
from tests.quotations import assert_quoted
from tests.raising import raises

pytestmark = pytest.mark.long


COX, POISSON = ("--target=died", "--time=months"), ("--target=falls", "--exposure=years")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def init(call, tmp_path):
    def run(tables, *options):
        for site, table in enumerate(tables):
            table.to_csv(f"{site}.csv", index=False)
        code, _, err = call("init", "net", *places(), "--table=0.csv", "--table=1.csv", *options)
        assert code == 0, err
        return homes_in(tmp_path / "net")

    return run


def schema_of(table, target, **hints):
    table.to_csv("t.csv", index=False)
    return infer_schema([Path("t.csv")], Hints(target, **hints))


def descend_together(homes):
    """The rounds of the network, with the nodes' own trainers and rule."""
    genesis, tasks = Genesis.load(homes[0].genesis), [task_of(home).comparing(True) for home in homes]
    statistics = combine([task.opening.propose() for task in tasks], 0)
    trainers = []
    for me, (home, task) in enumerate(zip(homes, tasks, strict=True)):
        task.opening.apply(statistics)
        trainers.append(build_trainer(home, genesis, NodeConfig.load(home.config), me, task))
    common = first_model(trainers[0].vector.numpy(), genesis.resolved_recipe, genesis.training, 0)
    for step in range(genesis.training.steps):
        changes = np.zeros((len(trainers), len(common.vector)), np.float32)
        for trainer, change in zip(trainers, changes, strict=True):
            trainer.add_update(step, torch.tensor(common.vector), torch.from_numpy(change))
        claims = [Claim(1, one.samples) for one in trainers]
        common.advance(step, dict(enumerate(map(common.format.encode, changes, claims))))
        for trainer in trainers:
            trainer.adopt(torch.tensor(common.vector))
    return tasks, trainers


def cox_objective(sites):
    return lambda b: -sum(partial_likelihood(rows[:, :2] @ b[1:], rows[:, 2], rows[:, 3] > 0) for rows in sites)


def poisson_objective(sites):
    rows = np.concatenate(sites)
    return lambda b: -poisson.logpmf(rows[:, 3], rows[:, 2] * np.exp(b[0] + rows[:, :2] @ b[1:])).sum()


@pytest.mark.parametrize(
    ("table", "options", "objective"), [(survival, COX, cox_objective), (counts, POISSON, poisson_objective)]
)
def test_unlike_sites_reach_the_estimate_of_their_pooled_rows(init, table, options, objective):
    homes = init([table(0, 120), table(1, 190)], *options, "--no-newton")
    tasks, trainers = descend_together(homes)
    sites = [load_table(tasks[0].schema, table_of(home), None, None, by_schema=True).train for home in homes]
    best = minimize(objective(sites), [-2, 0.03, 0], method="Nelder-Mead", tol=1e-5).x
    pooled = tasks[0].trained(tasks, NodeConfig.load(homes[0].config), lambda: False)
    for module in (trainers[0].module, pooled):
        _, age, arm, _ = tasks[0].coefficients(module)
        assert (age.value, arm.value) == pytest.approx(best[1:], abs=1e-3)
        assert {age.odds_ratio, age.hazard_ratio, age.rate_ratio} == {None}


@pytest.mark.nightly
@pytest.mark.parametrize(("table", "options", "measure"), [(survival, COX, "C-index"), (counts, POISSON, "deviance")])
def test_sites_and_testnet_compare_by_the_outcomes_own_measure(init, table, options, measure):
    homes = init([table(0), table(1, 800)], *options, "--steps=2", "--local-steps=20")
    (tasks, trainers), config = descend_together(homes), NodeConfig.load(homes[0].config)
    for task, trainer in zip(tasks, trainers, strict=True):
        comparison = OwnTraining(task, trainer, config, lambda: False).compare()
    backwards = task.model(0)
    backwards.load_state_dict({name: -value for name, value in trainer.module.state_dict().items()})
    reversed_ = task.compare(backwards, config, lambda: False, lambda _, model: task.score(model))
    assert (comparison.measure, reversed_.verdict) == (measure, "hurt")
    _, everyone = on_all_rows(tasks, [one.module for one in trainers], config, lambda: False)
    at_sites = sorted(task.score(trainer.module).values.mean() for task in tasks)
    assert at_sites[0] < everyone["joined"] < at_sites[1]
    assert everyone["joined"] > 0.6 if measure == "C-index" else everyone["joined"] < everyone["guessing"]
    assert (everyone["calibration"] is None) == (measure == "C-index")


def test_site_without_an_event_trains_and_is_told_why_it_has_no_c_index(init):
    homes = init([survival(0), survival(1).assign(died=0)], *COX, "--steps=2", "--local-steps=9")
    tasks, trainers = descend_together(homes)
    assert tasks[1].coefficients(trainers[1].module)[2].value < 0
    shared = [TrainerExaminer(trainer, 20, lambda: False).score(2) for trainer in trainers]
    assert [(score.samples, list(score.metrics)) for score in shared] == [(20, ["C-index"]), (20, [])]
    with raises("table.no-comparable-pairs"):
        OwnTraining(tasks[1], trainers[1], NodeConfig.load(homes[1].config), lambda: False).compare()


def test_first_table_says_that_the_mean_of_a_status_is_the_share_of_events(init):
    tables = [survival(site).assign(died=lambda rows: rows.died + 1) for site in range(2)]
    home = init(tables, "--target=died=2", "--time=months")[0]
    genesis = Genesis.load(home.genesis)
    record_own(home, genesis, task_of(home).site.cohort)
    content = study.of_site(home, genesis, genesis.members[0].name)
    assert content["groups"][0]["columns"]["died"]["mean"] == pytest.approx(survival(0).died.mean())
    assert "'died' is 1 in the rows with the event '2', and 0 in" in " ".join(content["notes"])


def test_labels_stay_finite_if_the_agreed_mean_is_zero():
    schema, rows = schema_of(counts(), "falls", counts=True)[0], np.array([[60, 0, 1, 3.0]])
    assert labels(rows, schema, Scaler((60.0, 4.0, 0.0), (10.0, 1.0, 0.5))).tolist() == [[600, 0]]


def test_rows_of_a_sorted_test_table_are_mixed_before_they_form_batches():
    schema = schema_of(survival(), "died", time="months")[0]
    survival(1).sort_values("months").to_csv("test.csv", index=False)
    times = load_table(schema, Path("t.csv"), Path("test.csv"), None).test[:, -2]
    assert sorted(times) == sorted(survival(1).months)
    assert abs(np.corrcoef(times, np.arange(len(times)))[0, 1]) < 0.3


@pytest.mark.parametrize(("table", "options"), [(survival, COX), (counts, POISSON)])
def test_flipped_labels_turn_the_gradient_round(init, table, options):
    task = task_of(init([table(0), table(1)], *options)[0])
    batch, slopes = task.train.take(task.rows), []
    for features, outcomes in (batch, flipped(task).tamper(None, *batch)):
        task.loss((model := task.model(0))(features), outcomes).backward()
        slopes.append(model[0].weight.grad[0, 0])
    assert slopes[0] < 0 < slopes[1]


@pytest.mark.parametrize("option", ["--privacy=3", "--clip-samples=1"])
def test_no_network_claims_to_bound_a_row_under_coxs_loss(init, call, option):
    file = init([survival(0), survival(1)], *COX, "--no-newton")[0].genesis
    code, _, err = call("init", "other", *places(), "--table=0.csv", "--table=1.csv", *COX, option)
    assert code == 2
    assert "compares patients" in " ".join(err.split())
    genesis = json.loads(file.read_text())
    genesis["training"]["clip_samples"] = 1.0
    file.write_text(json.dumps(genesis))
    with raises("conflict.clip-samples.cox"):
        Genesis.load(file)


def test_cox_refuses_to_part_its_batch(init):
    home = init([survival(0), survival(1)], *COX)[0]
    home.config.write_text("micro_batches = 2\n" + home.config.read_text())
    with raises("table.micro-batches-with-cox"):
        task_of(home)


@pytest.mark.parametrize(
    ("name", "codes", "target", "events"),
    [
        ("died", ("No", "Yes"), "died", ("Yes",)),
        ("died", (False, True), "died", ("True",)),
        ("status", (1, 2), "status>1", ("2",)),
        ("status", ("Living", "Dead"), "status=dead", ("Dead",)),
        ("censored", (1, 0), "censored=0", ("0",)),
        ("a=b", (0, 1), "a=b", ("1",)),
    ],
)
def test_each_coding_of_the_event_gives_the_same_rows(name, codes, target, events):
    table = survival()
    schema, _ = schema_of(table.assign(**{name: np.array(codes)[table.pop("died")]}), target, time="Months")
    assert (schema.target.events, schema.time.name) == (events, "months")
    Path("schema.toml").write_text(schema_text(schema))
    assert load_schema(Path("schema.toml")) == schema
    assert "version = 4" in schema_text(schema)
    loaded = load_table(schema, Path("t.csv"), None, None)
    assert loaded.train[:, -1].sum() + loaded.test[:, -1].sum() == survival().died.sum()


def test_other_causes_are_censored_unless_they_are_named():
    table = survival().assign(died=lambda rows: rows.died * (1 + rows.index % 2))
    found = [schema_of(table, target, time="months")[0].target.events for target in ("died=2", "died=2,1", "died>0")]
    assert found == [("2",), ("1", "2"), ("1", "2")]


def test_site_that_codes_the_event_otherwise_is_pointed_out(call):
    for site, word in enumerate(("dead", "deceased")):
        survival(site).replace({"died": {0: "alive", 1: word}}).to_csv(f"{site}.csv", index=False)
    said = " ".join(call("schema", "0.csv", "1.csv", "--target=died=dead", "--time=months")[2].split())
    assert "0.csv has 'alive', 'dead', but 1.csv has 'alive', 'deceased'" in said
    assert "'alive', 'deceased' are censored" in said


def changed(table, column, value, rows=3):
    table = table.astype({column: object})
    table.loc[rows, column] = value
    return table


@pytest.mark.parametrize(
    ("table", "options", "message"),
    [
        (survival().assign(died=lambda rows: rows.died + 1), COX, "which of '1', '2' is the event? Remedy: name it"),
        (survival().rename(columns={"died": "cens"}), ("--target=cens", "--time=months"), "is the event?"),
        (survival().replace({"died": {0: None}}), COX, "each cell is an event or empty"),
        (survival(), ("--target=died=dead", "--time=months"), "it has only '0', '1'"),
        (survival(), ("--target=months", "--time=died"), "name that column by --target"),
        (survival(), ("--target=died", "--time=arm"), "it has no numbers"),
        (survival(), ("--target=died", "--time=weeks"), "no column 'weeks'"),
        (survival(), (*COX, "--ignore=months"), "give it one role"),
        (survival(), (*COX, "--counts"), "give either --time"),
        (changed(survival(), "died", "dead?"), COX, "fewer than 5 patients have 'dead?'"),
        (changed(survival(), "months", -2.5), COX, "row 5, column 'months': '-2.5' is negative"),
        (changed(counts(), "falls", 1.5), POISSON, "row 5, column 'falls': '1.5' is no count"),
        (changed(changed(counts(), "years", 0), "falls", 2), POISSON, "its count is above 0"),
        (survival().assign(died=lambda rows: rows.died + 1), ("--target=died", "--exposure=months"), "look like codes"),
        (counts(), ("--target=falls>1", "--counts"), "a count has no classes"),
    ],
)
def test_unclear_or_impossible_outcome_is_refused(call, table, options, message):
    table.to_csv("t.csv", index=False)
    code, _, err = call("schema", "t.csv", *options)
    assert code == 2
    assert message in " ".join(err.split())


def test_time_that_may_be_a_code_stays_a_number_and_gets_a_note():
    schema, _ = schema_of(changed(survival(), "months", 9999, [3, 4, 5]), "died", time="months")
    (note,) = load_table(schema, Path("t.csv"), None, None).notes
    assert "9999 lies far from the other values of 'months'" in note


def test_rows_without_a_time_at_risk_are_left_out_by_name():
    table = changed(changed(changed(counts(), "years", 0), "falls", 0), "years", None, 7)
    loaded = load_table(schema_of(table, "falls", exposure="years")[0], Path("t.csv"), None, None)
    assert len(loaded.train) + len(loaded.test) == len(table) - 2
    assert loaded.notes == ("t.csv: left out, as 'years' is empty or 0: row 5, 9",)


@pytest.mark.parametrize(
    "values",
    [
        {"loss": "cox"},
        {"time": {"name": "t"}},
        {"exposure": {"name": "t"}},
        {"loss": "poisson", "exposure": {"name": "X"}},
        {"loss": "poisson", "exposure": {"name": "t", "categories": ["a"]}},
        {"loss": "poisson", "target": {"name": "y", "above": 1}},
        {"loss": "cox", "time": {"name": "t"}, "target": {"name": "y", "categories": ["a"], "events": ["b"]}},
    ],
)
def test_schema_whose_columns_do_not_fit_its_loss_is_refused(values):
    with pytest.raises(ConfigError):
        check(DataSchema, {"columns": [{"name": "x"}], "target": {"name": "y"}, **values}, "schema")


def predicted(call, schema, scaler, bias, table, *options):
    weights = {"0.weight": np.log([[2.0, 3.0, 1.5]]), "0.bias": np.array([bias])}
    save_file(weights, "model", data_metadata(schema, scaler))
    table.to_csv("new.csv", index=False)
    code, out, err = call("predict", "model", "new.csv", *options)
    return (pd.read_csv(io.StringIO(out)) if code == 0 else None), " ".join(err.split())


NEW = pd.DataFrame({"age": [60, 70, 60], "arm": ["a", "a", "b"]})


def test_hazard_ratios_are_against_the_reference_patient_whatever_the_bias(call):
    model = schema_of(survival(), "died", time="months")[0], Scaler((60.0, 0.5), (10.0, 0.5)), 900.0
    found, said = predicted(call, *model, NEW.assign(months=[5, 1, 3], died=1))
    assert found["hazard ratio of died"].tolist() == [1, 2, 0.5]
    assert_quoted("docs/reference/survival-and-counts.md", "row,hazard", found.to_csv(index=False), "cens|died")
    assert "C-index 0.667 on the 3 rows" in said
    assert "no level to adjust" in predicted(call, *model, survival(), "--calibrate=new.csv")[1]
    assert re.search(r"(?s)log-hazard\n.*arm = b, against a +-0.693147\n", call("coefficients", "model")[1])


def test_counts_are_rates_times_exposures_and_can_be_calibrated(call):
    model = schema_of(counts(), "falls", exposure="years")[0], Scaler((60.0, 4e7, 8.0), (10.0, 1e7, 3.0)), 0.0
    found, _ = predicted(call, *model, NEW.assign(years=[1e7, 0, None]))
    assert found["predicted falls per unit of years"].tolist() == [6e-7, 12e-7, 3e-7]
    np.testing.assert_array_equal(found["predicted falls"], [6, 0, np.nan])
    assert_quoted("docs/reference/survival-and-counts.md", "predicted falls", found.to_csv(index=False))
    assert list(predicted(call, *model, NEW)[0]) == ["row", "predicted falls per unit of years"]
    found, _ = predicted(call, *model, counts(), "--calibrate=new.csv")
    assert found["predicted falls"].sum() == pytest.approx(counts().falls.sum(), rel=1e-5)


def test_model_continues_only_with_its_own_outcome(call):
    schema = schema_of(survival(), "died", time="months")[0].model_copy(update={"statistics": "agreed"})
    predicted(call, schema, Scaler((60.0, 0.5), (10.0, 0.5)), 0.0, NEW)
    for number, (options, code) in enumerate(
        [(COX, 0), (["--target=died=0"], 2), (["--time=age"], 2), (["--counts"], 2)]
    ):
        assert call("init", f"net{number}", *places(), "--table=t.csv", "--start=model", *options)[0] == code


def notes_on(table, target):
    return " ".join(schema_of(table, target)[1])


@pytest.mark.parametrize("seed", range(6))
def test_survival_data_get_a_note_whatever_their_names_and_codes(seed):
    table = survival(seed % 2, 300)
    table = table.assign(
        died=table.died if seed < 3 else np.where(table.died, "x", "y"), months=table.months * 30**seed
    )
    for target in ("v2", "v3"):
        said = notes_on(table.set_axis(["v0", "v1", "v2", "v3"], axis=1), target)
        assert "write --target v3 --time v2" in said


def test_studies_in_which_most_have_the_event_usually_get_the_note_without_names():
    rng, noted = np.random.default_rng(0), 0
    for _ in range(10):
        death, end = rng.exponential(15, 600), rng.uniform(12, 60, 600)
        table = pd.DataFrame({"v1": np.minimum(death, end).round(1), "v2": (death <= end).astype(int)})
        noted += "write --target v2 --time v1" in notes_on(table, "v2")
    assert noted > 5


@pytest.mark.parametrize("seed", range(12))
def test_measurement_that_goes_with_a_class_is_no_survival_time(seed):
    rng = np.random.default_rng(seed)
    ill = rng.integers(0, 2, 400)
    table = {"crp": rng.lognormal(ill), "age": rng.normal(50 + 9 * ill, 9), "cost": rng.exponential(1 + 2 * ill)}
    assert "survival" not in notes_on(pd.DataFrame(table).round(2).assign(ill=ill), "ill")


def test_counts_get_a_note_but_other_whole_numbers_do_not():
    assert "add --counts" in notes_on(counts(), "falls")
    assert "add --counts" in notes_on(counts().assign(falls=lambda rows: rows.falls.clip(upper=5)), "falls")
    assert "--counts" not in notes_on(counts(), "age")
