"""Real nodes fit a table's linear model by Newton's method, and sign the study's estimates."""

import asyncio
import io
import json
import re
import shutil

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import Home
from p2pnode.export.estimates import read_estimates
from p2pnode.node.rounds.certified.certificate import NotCertified
from p2pnode.node.runtime.build import build_node
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.sitedata.tables.model import TableModel
from tests.continued import homes_in, places, train
from tests.loopback import LogBook
from tests.outputs import mismatches
from tests.raising import raises
from tests.running_nodes import make

pytestmark = pytest.mark.long


SIZES = 900, 300, 150


def patients(site):
    """One patient in twenty is ill, and two columns nearly repeat each other. Only the first site gives the drug."""
    random = np.random.default_rng(site)
    weight = random.normal(80 + 3 * site, 12, SIZES[site])
    waist = weight + random.normal(0, 2, len(weight))
    odds = np.exp(0.06 * (weight - 80) - 3.4 + 0.4 * site)
    ill = random.random(len(weight)) < odds / (1 + odds)
    return pd.DataFrame({"weight": weight.round(1), "waist": waist.round(1), "drug": int(not site), "ill": 1 * ill})


def logistic(x, y):
    """Returns scikit-learn's estimate, and its standard errors."""
    fitted = LogisticRegression(C=np.inf, fit_intercept=False, solver="newton-cholesky", tol=1e-12).fit(x, y)
    risks = fitted.predict_proba(x)[:, 1]
    return fitted.coef_[0], np.sqrt(np.linalg.inv(x.T * (risks * (1 - risks)) @ x).diagonal())


def pooled(sites, own_intercepts):
    rows = pd.concat([patients(site).assign(site=site) for site in sites])
    rest = pd.get_dummies(rows.site) if own_intercepts else rows[["drug"]].assign(intercept=1)
    estimates, errors = logistic(np.column_stack([rows[["weight", "waist"]], rest]).astype(float), rows.ill)
    return estimates[:2], errors[:2]


@pytest.fixture
def init(call, tmp_path):
    """Creates a network in which all rows train. Returns its homes, and what the command has told the owner."""

    def run(*options, folder="net", expected=0):
        tables = []
        for site in range(len(SIZES)):
            patients(site).to_csv(file := tmp_path / f"{site}.csv", index=False)
            tables += [f"--table={file}", f"--test-table={file}"]
        code, _, err = call(
            "init", tmp_path / folder, *places("abc"), *tables, "--target=ill", "--no-compare", *options
        )
        assert code == expected, err
        return homes_in(tmp_path / folder, "abc"), " ".join(err.split())

    return run


def assert_at_the_estimate(home, sites=3):
    model = TableModel.load(home.model)
    estimates, errors = pooled(range(sites), own_intercepts=False)
    assert model.outcome.converged
    assert (np.abs([term.value for term in model.coefficients()[1:3]] - estimates) < 0.01 * errors).all()


def test_sites_sign_the_model_and_the_estimates_of_their_pooled_rows(init, call):
    homes, _ = init("--steps=14")
    results = train(homes)
    assert_at_the_estimate(homes[0])
    found = read_estimates(homes[0])
    assert mismatches(found, EstimatesJson) == []
    assert len({home.fit.read_bytes() for home in homes}) == 1
    weight, waist, drug = found["terms"]
    for sites, terms in ((0, 1, 2), (weight, waist)), ((0, 2), (weight["without"]["b"], waist["without"]["b"])):
        estimates, errors = pooled(sites, own_intercepts=True)
        assert [term["estimate"] for term in terms] == pytest.approx(estimates, abs=1e-3 * errors.min())
        assert [term["standard_error"] for term in terms] == pytest.approx(errors, rel=1e-3)
    assert [(fit["sites"], fit["rows"]) for fit in found["fits"][:2]] == [(["a", "b", "c"], 1350), (["b", "c"], 450)]

    assert (drug["gap"], drug["ratio"]) == ("no contrast", None)
    assert [bool(one.odds_ratio) for one in TableModel.load(homes[0].model).coefficients()[1:]] == [True, True, False]
    assert any("'drug'" in note for note in results[0].data_notes)
    assert "'drug'" in call("coefficients", homes[0].model)[2]

    counted = json.loads(call("export", homes[0].path, homes[0].path / "m.safetensors", "--json")[1])["contributions"]
    assert counted["covered"] == counted["rounds"] < 14, "the rounds after convergence are no gap in the record"

    record = json.loads(homes[0].fit.read_text())
    record["study"]["fits"][0]["variances"][1] /= 100
    homes[0].fit.write_text(json.dumps(record))
    with raises("certificate.other-estimates", NotCertified):
        read_estimates(homes[0])


def test_nodes_that_restart_on_the_way_end_with_the_same_bits(init, tmp_path):
    homes, _ = init("--steps=14")
    copies = [Home(shutil.copytree(home.path, tmp_path / "copy" / home.path.name)) for home in homes]
    train(homes)

    async def until_the_third_round():
        nodes = [build_node(home, LogBook(), on_step=lambda step: step.step == 3 and step.stop()) for home in copies]
        await asyncio.gather(*(node.run() for node in nodes))

    asyncio.run(until_the_third_round())
    with raises("estimates.unfinished"):
        read_estimates(copies[0])
    train(copies)
    assert copies[1].fit.read_bytes() == homes[0].fit.read_bytes()
    assert copies[1].model.read_bytes() == homes[0].model.read_bytes()


def test_masked_sites_reach_the_estimate_and_say_why_they_have_no_intervals(init):
    homes, _ = init("--secure-aggregation", "--steps=36")
    train(homes)
    assert_at_the_estimate(homes[0])
    assert {one.odds_ratio for one in TableModel.load(homes[0].model).coefficients()} == {None}
    with raises("estimates.none", match="masks"):
        read_estimates(homes[0])


def change(homes, **values):
    """Gives these homes the next network, as if the members had decided that change after the last round."""
    genesis = Genesis.load(homes[0].genesis)
    following = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), **values), genesis.training.steps)
    for home in homes:
        following.save(home.genesis)


def test_run_that_is_too_short_says_so_and_goes_on_with_more_steps_or_other_members(init, call):
    homes, _ = init("--steps=2")
    assert any("not converged" in note for note in train(homes)[0].data_notes)
    assert "not converged" in " ".join(call("coefficients", homes[0].model)[2].split())
    found = read_estimates(homes[0])
    assert {(term["gap"], term["holds"]) for term in found["terms"]} == {("no fit", False)}
    assert "not converged" in found["notes"][0]

    change(homes, steps=10)
    train(homes)
    assert_at_the_estimate(homes[0])
    earlier = read_estimates(homes[0])["terms"][0]
    assert earlier["estimate"] == pytest.approx(pooled(range(3), own_intercepts=True)[0][0], rel=1e-4)

    change(homes[:2], remove=("c",), steps=20)
    train(homes[:2])
    assert_at_the_estimate(homes[0], sites=2)
    assert read_estimates(homes[0])["terms"][0]["estimate"] == pytest.approx(earlier["without"]["c"]["estimate"])


def test_model_keeps_the_sign_that_one_site_reverses_and_says_so_until_f_becomes_0(call, tmp_path):
    """The slope is 0.5 at each site, but the last one makes it negative in the pooled rows."""
    random, tables = np.random.default_rng(0), []
    for site, (mean, level) in enumerate([(-1, 3), (1, 3), (0, -3), (0, 0), (3, -6)]):
        dose = random.normal(mean, 1, 300).round(2)
        pd.DataFrame({"dose": dose, "pain": (level + dose / 2 + random.normal(size=300)).round(2)}).to_csv(
            file := tmp_path / f"{site}.csv", index=False
        )
        tables.append(f"--table={file}")
    options = "--target=pain", "--no-compare", "--f=1", "--steps=32", "--confirm=dose", "--confirm=pain"
    assert call("init", tmp_path / "net", *places("abcde"), *tables, *options)[0] == 0
    homes = homes_in(tmp_path / "net", "abcde")
    assert any("keeps the sites' sign" in note for note in train(homes)[0].data_notes)
    model = TableModel.load(homes[0].model)
    assert (model.outcome.converged, model.outcome.held, model.coefficients()[1].value > 0) == (True, [0], True)
    assert "keeps the sites' sign" in " ".join(call("coefficients", homes[0].model)[2].split())
    assert read_estimates(homes[0])["terms"][0]["holds"]

    change(homes, f=0, steps=40)
    train(homes)
    model = TableModel.load(homes[0].model)
    assert (model.outcome.converged, model.outcome.held, model.coefficients()[1].value < -0.5) == (True, [], True)


def trained_on(call, folder, frames, *options):
    """Runs a network of these tables. Returns its homes, its results, and what `init` has told the owner."""
    names = "abcde"[: len(frames)]
    for name, frame in zip(names, frames, strict=True):
        frame.to_csv(folder / f"{name}.csv", index=False)
    tables = [f"--table={folder}/{name}.csv" for name in names]
    code, _, err = call("init", folder / "net", *places(names), *tables, "--target=ill", "--no-compare", *options)
    assert code == 0, err
    homes = homes_in(folder / "net", names)
    return homes, train(homes), " ".join(err.split())


def test_large_site_predicts_its_own_rate_although_the_defence_caps_it(call, tmp_path):
    random, frames = np.random.default_rng(0), []
    for rows, level in (6000, -3.4), *[(150, -0.4)] * 4:
        age = random.normal(60, 10, rows).round()
        frames.append(pd.DataFrame({"age": age, "ill": 1 * (level + 0.06 * (age - 60) > random.logistic(size=rows))}))
    homes, results, _ = trained_on(call, tmp_path, frames, "--f=1", "--steps=14")
    mean, model = results[0].calibration.overall, tmp_path / "m.safetensors"
    assert mean.predicted == pytest.approx(mean.observed, abs=0.015)

    def mean_risk():
        return pd.read_csv(io.StringIO(call("predict", model, tmp_path / "a.csv")[1]))["probability of 1"].mean()

    assert "do not pass it on" in " ".join(call("export", homes[0].path, model)[1].split())
    assert mean_risk() == pytest.approx(frames[0].ill.mean(), abs=0.005)
    assert call("verify-model", model, f"--genesis={homes[0].genesis}")[0] == 0
    call("export", homes[1].path, model)
    assert mean_risk() > 0.25


def test_doubted_tables_count_in_no_estimate_until_their_owners_confirm_them(call, tmp_path):
    """The first site has a code for missing weights, and the last one weighs in grams."""
    frames = [patients(1).drop(columns=["waist", "drug"]).assign(ill=np.arange(300) % 2) for _ in range(3)]
    frames[0].loc[:30, "weight"] = 0
    frames[2]["weight"] *= 1000
    homes, results, told = trained_on(call, tmp_path, frames, "--steps=8")
    assert "--confirm weight" in told
    assert ['confirm = ["weight"]' in str(one.data_notes) for one in results] == [True, False, True]
    found = read_estimates(homes[0])
    assert [(site["rows"], site["in_doubt"]) for site in found["sites"]] == [(0, 300), (300, 0), (0, 300), (300, 600)]
    assert "lack 600 rows that look unfit" in found["notes"][0]
    assert {one.odds_ratio for one in TableModel.load(homes[1].model).coefficients()} == {None}

    homes[0].config.write_text('confirm = ["Weight"]\n' + homes[0].config.read_text())
    change(homes, steps=18)
    train(homes)
    assert read_estimates(homes[0])["fits"][0]["sites"] == ["a", "b"]


def test_table_of_frequencies_gets_no_estimate(call, tmp_path):
    random = np.random.default_rng(0)
    cells = pd.MultiIndex.from_product([range(40, 70), (0, 1), (0, 1)], names=["age", "smokes", "ill"]).to_frame()
    frames = [cells.assign(count=random.integers(20, 300, len(cells))) for _ in range(2)]
    homes, _, told = trained_on(call, tmp_path, frames, "--steps=6")
    assert ("--confirm count" in told, {term["estimate"] for term in read_estimates(homes[0])["terms"]}) == (
        True,
        {None},
    )


@pytest.mark.parametrize("option", ["--lr=0.5", "--keep-best", "--average-samples=0", "--recipe=trimmed"])
def test_option_of_gradient_descent_is_obeyed_and_the_owner_is_told_its_price(init, option):
    homes, told = init(option)
    assert not Genesis.load(homes[0].genesis).training.newton
    assert "default.gradient-descent" in told
    with raises("estimates.none", match="gradient descent"):
        read_estimates(homes[0])
    assert "conflict.newton" in init(option, "--newton", folder="other", expected=2)[1]


def test_private_network_keeps_its_schedule_and_has_no_estimates(init):
    homes, _ = init("--privacy=3")
    assert not Genesis.load(homes[0].genesis).training.newton
    with raises("estimates.none", match="privacy"):
        read_estimates(homes[0])
    assert "conflict.newton.privacy" in init("--privacy=3", "--newton", folder="other", expected=2)[1]


def test_consent_names_the_sums_and_a_policy_refuses_them_unless_they_are_masked(init):
    def refusing(homes):
        homes[0].config.write_text("refuse_matrices = true\n" + homes[0].config.read_text())
        return homes[0]

    def topics(home):
        return {one.topic for one in disclosures(Genesis.load(home.genesis))} & {"matrices", "estimates"}

    plain, masked = refusing(init()[0]), refusing(init("--secure-aggregation", folder="masked")[0])
    assert (topics(plain), topics(masked)) == ({"matrices", "estimates"}, set())
    with raises("policy.matrices"):
        make(plain)
    asyncio.run(_built_and_stopped(masked))


async def _built_and_stopped(home):
    node = make(home)
    node.stop()
    await node.run()


def test_late_change_of_the_members_adds_the_rounds_for_a_new_fit(init):
    genesis = Genesis.load(init()[0][0].genesis)
    removal = ChangeDocument(network=genesis.network.hex(), remove=("c",))
    assert [next_genesis(genesis, removal, step).training.steps for step in (0, 38)] == [40, 78]


def test_node_is_built_although_gradient_weighting_was_asked_for(init):
    asyncio.run(_built_and_stopped(init("--gradient-weighting")[0][0]))


def test_members_can_change_only_the_steps_of_the_schedule(init):
    genesis = Genesis.load(init()[0][0].genesis)
    assert next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), steps=50), 3).training.steps == 50
    with raises("change.no-schedule"):
        next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), lr=0.5), 3)


def test_copied_rows_and_reversed_codes_need_an_answer(call, tmp_path):
    frame = patients(0).drop(columns=["waist", "drug"]).assign(age=np.random.default_rng(1).normal(60, 9, 900).round(2))
    frame["ill"] = 1 * (frame.weight + np.random.default_rng(2).normal(0, 20, 900) > 80)
    for name, rows in ("a", frame), ("copied", pd.concat([frame] * 2)), ("reversed", frame.assign(ill=1 - frame.ill)):
        rows.to_csv(tmp_path / f"{name}.csv", index=False)

    def init(folder, other, *options):
        tables = [f"--table={tmp_path}/{name}.csv" for name in ("a", other)]
        code, _, err = call("init", tmp_path / folder, *places("ab"), *tables, "--target=ill", *options)
        return code, re.findall(r"--confirm (\w+)", " ".join(err.split()))

    assert init("1", "copied") == (0, ["ill"])
    assert init("2", "reversed") == (2, ["weight"])
    assert init("3", "reversed", "--confirm=weight") == init("4", "reversed", "--no-newton") == (0, [])
