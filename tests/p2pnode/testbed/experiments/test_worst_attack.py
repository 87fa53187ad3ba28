"""The attack `worst`, on outcomes that are a known function of the attack."""

import math
from dataclasses import replace

import pytest

from benchmarks.searched import BUDGET, STEADY, search_finalists
from p2pnode.testbed.attacks.aiming.aims import LASTING
from p2pnode.testbed.attacks.aiming.worst import IN_SCOPE, Search, Victim, listed_attacks
from p2pnode.testbed.attacks.registry import ATTACKS, PARAMETERS, parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.experiments import summary
from p2pnode.testbed.experiments.engine import TrialFinished, run_trials
from p2pnode.testbed.experiments.results import Store
from p2pnode.testbed.experiments.tables import worst_attacks
from p2pnode.testbed.experiments.worst_attack import WorstAttacks
from p2pnode.testbed.simulation.outcome import Outcome
from tests.quotations import assert_quoted
from tests.raising import raises
from tests.trials import experiment

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("warm")]

FILE = """
name = "x"
[base]
nodes = 7
byzantine = 1
steps = 5
[grid]
attack = ["alie", "worst,withhold"]
seed = [1, 2]
[search]
budget = 20
seeds = [7]
"""

SHORT = FILE.replace("20", "12")
"""The smallest budget."""


def drifts(trial):
    return 0.3 * (trial.attack[0] == "drift")


def harm_of(trial):
    """Of the listed attacks, `drift` is the worst. A mix that no start of the search has is worse."""
    if (aim := parse(trial.attack[0]).aim) is None or any(getattr(aim, one) for one in ("trained", "kill", *LASTING)):
        return drifts(trial)
    weights = aim.mean, aim.last, aim.earlier, aim.momentum, aim.spread, aim.site, aim.large, aim.side, aim.noise
    return 0.25 * (aim.site - aim.last - aim.momentum - aim.mean) / sum(one * one for one in (*weights, 1e-9)) ** 0.5


def outcome(accuracy, metric="accuracy", loss=1.0):
    return Outcome({"n0": accuracy}, accuracy, accuracy, 0.0, [], 1.0, 1, None, metric=metric, loss=loss, reached=1.0)


def search(folder, outcome_of=lambda trial: outcome(0.9 - harm_of(trial)), text=SHORT):
    """Returns the experiment's rows, the searches' results, and the trials that ran."""
    ran = []

    def engine(trials, perform, workers):
        for index, trial in enumerate(trials):
            ran.append(trial)
            found = outcome_of(trial)
            yield TrialFinished(index, found, None if found else "it has failed\nin this line")

    def run(planned, store):
        run_trials(planned, store, engine, lambda *_: None)

    with Store(folder / "out") as results, Store(folder / "out" / "search") as store:
        searches = WorstAttacks(experiment(folder, text), store, lambda some: run(some, store), lambda *_: None)
        planned, found = searches.find(results)
        run(planned, results)
        return summary.rows(planned, results.records), found, ran


@pytest.mark.nightly
def test_search_beats_the_list_within_its_budget_and_is_measured_on_other_seeds(tmp_path):
    rows, [found], ran = search(tmp_path, text=FILE)
    worst, *others = found.finalists
    listed = next(one for one in others if not one.attack.startswith("aimed"))
    assert worst.value < 0.57 < listed.value == pytest.approx(0.6)
    assert listed.attack == "drift,withhold"
    assert {",".join(trial.attack) for trial in rows[1].cell.trials.values()} == {worst.attack}
    assert (rows[1].cell.label, rows[1].mean.mean) == ("attack worst,withhold", worst.value)
    assert sum(trial.seed == 7 for trial in ran) == found.tried <= len(listed_attacks([*IN_SCOPE])) + 40 + 3 * 20
    assert sum(trial.seed != 7 for trial in ran) == 2 * (1 + len(found.finalists))
    table_and_finds = r"(?m)^ \S.*|,withhold|, \d+|(?<=--attack ).*"
    assert_quoted("docs/attack/experiments.md", "the worst of", "\n".join(worst_attacks([found])), table_and_finds)


@pytest.mark.nightly
def test_repeated_search_runs_nothing_and_a_larger_budget_only_the_rest(tmp_path):
    _, found, _ = search(tmp_path, text=FILE.replace("20", "14"))
    assert search(tmp_path, text=FILE.replace("20", "14"))[1:] == (found, [])
    _, [longer], ran = search(tmp_path, text=FILE.replace("20", "16"))
    assert 0 < sum(trial.seed == 7 for trial in ran) == longer.tried - found[0].tried <= 3 * 2


def test_attack_that_was_only_lucky_in_the_search_loses_to_a_listed_one(tmp_path):
    def lucky(trial):
        return outcome(0.9 - harm_of(trial) * (trial.seed == 7 or trial.attack[0] == "drift"))

    assert search(tmp_path, lucky)[1][0].finalists[0].attack == "drift,withhold"


def test_another_metric_than_the_accuracy_is_searched_by_the_loss(tmp_path):
    """A high error is bad, so the lowest metric would be the mildest attack."""
    worst = search(tmp_path, lambda trial: outcome(drifts(trial), "error", 1 + drifts(trial)))[1][0].finalists[0]
    assert (worst.measure, worst.value) == ("loss", pytest.approx(1.3))


@pytest.mark.parametrize("ruined", [None, outcome(float("nan"))], ids=["failed", "diverged"])
def test_attack_that_ruins_the_training_is_the_worst_and_fails_the_cell(tmp_path, ruined):
    rows, [found], _ = search(tmp_path, lambda trial: ruined if trial.attack[0] == "fang" else outcome(0.9))
    assert (found.finalists[0].attack, found.finalists[0].value) == ("fang,withhold", None)
    assert list(rows[1].errors) == [1, 2]
    assert found.failure.startswith("Under fang,withhold: ")


@pytest.mark.parametrize(
    ("each", "reason"),
    [(None, "it has failed"), (replace(outcome(0.5, "map"), loss=float("nan")), "loss is no number")],
)
def test_search_without_any_score_is_refused(tmp_path, each, reason):
    with raises("experiment.nothing-to-search", match=reason):
        search(tmp_path, lambda trial: each)


def test_each_cell_and_the_reference_get_their_own_search(tmp_path):
    text = SHORT.replace('"alie", ', "").replace("[grid]", '[reference]\nrule = "median"\nattack = "worst"\n[grid]')

    def by_rule(trial):
        return outcome(0.2 if trial.attack[0] == ("mimic" if trial.rule else "rop") else 0.9)

    rows, found, _ = search(tmp_path, by_rule, text)
    assert [one.finalists[0].attack for one in found] == ["rop,withhold", "mimic"]
    assert rows[0].gap.mean == 0


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (FILE.replace("[7]", "[7, 2]"), "experiment.search-shares-seed"),
        (FILE.replace("worst,", ""), "experiment.search-unused"),
        (
            FILE.replace("byzantine = 1", "").partition("[search]")[0].replace("worst", "Worst"),
            "experiment.search-unused",
        ),
    ],
)
def test_search_that_would_mislead_is_refused(tmp_path, text, code):
    with raises(code):
        experiment(tmp_path, text)


@pytest.mark.parametrize(
    ("setting", "scopes"),
    [
        ('recipe = "consensus"', set()),
        ('rule = "trimmed-mean"', {"first-layer", "last-layer"}),
        ('rule = "rotated-trimmed-mean"', {"first-layer", "last-layer", "rotated"}),
    ],
)
def test_search_attacks_the_layers_and_the_basis_that_the_network_has(tmp_path, setting, scopes):
    _, _, ran = search(tmp_path, text=SHORT.replace("[base]", f"[base]\n{setting}"))
    assert {trial.attack[0].partition("=")[0] for trial in ran if "=" in trial.attack[0]} & IN_SCOPE.keys() == scopes


def built_in():
    """Each attack that computes false vectors, with its default and with each of its words."""
    names = [name for name in ATTACKS if strategy_of(parse(name)) is not None]
    return [*names, *(f"{name}={word}" for name in names if name in PARAMETERS for word in PARAMETERS[name].words)]


@pytest.mark.parametrize("lies", [False, True])
def test_worst_is_at_least_as_harmful_as_every_built_in_attack(lies):
    for text in built_in():
        alone = [parse(text)]

        def harms(candidates, alone=alone):
            return [float([*map(parse, one)] == alone) for one in candidates]

        assert max(harms(Search(Victim(has_layers=True, states_sizes=lies, runs=bool), harms).finalists(0))) == 1, text


def test_search_combines_the_training_the_timing_and_the_lie_of_an_attacker():
    def harm(attack, lie=""):
        if not parse(attack).trains:
            return 0.0
        aim = parse(attack).aim
        return 1 + (aim.goal == "negate") + aim.start + aim.aside + (lie == "sizes-huge")

    found = Search(Victim(states_sizes=True), lambda candidates: [harm(*one) for one in candidates]).finalists(BUDGET)
    assert harm(*found[2]) > 4.5, "no start has more than 3.9"


@pytest.mark.parametrize(("task", "goals"), [("digits", 3), ("regression", 2)])
def test_search_trains_in_each_way_that_the_task_allows(tmp_path, task, goals):
    _, _, ran = search(tmp_path, text=SHORT.replace("[base]", f'[base]\ntask = "{task}"'))
    aims = [attack.aim for trial in ran if (attack := parse(trial.attack[0])).trains]
    assert [len({getattr(aim, name) for aim in aims}) for name in ("goal", "optimizer", "rows")] == [goals, 2, 3]


LABELS = {"false-labels", "erase-class", "backdoor", "backdoor-centre", "backdoor-blend", "backdoor-adaptive"}


@pytest.mark.parametrize(
    ("setting", "unfit"),
    [
        ("", set()),
        ('recipe = "consensus"', set(IN_SCOPE)),
        ('task = "regression"', LABELS),
        ('recipe = "dsgd"', {"nan", "inf", "wrong-length"}),
        ('options.gather = "all"\nbeyond_the_bound = true', {"nan", "inf", "wrong-length", "dissensus"}),
    ],
)
def test_search_leaves_out_only_the_attacks_under_which_no_training_ends(tmp_path, setting, unfit):
    _, _, ran = search(tmp_path, text=SHORT.replace("[base]", f"[base]\n{setting}"))
    untried = {*map(parse, built_in())} - {parse(trial.attack[0]) for trial in ran}
    assert {attack.name for attack in untried} == {"false-alarms", *unfit}


def test_only_the_candidates_may_skip_the_protocol(tmp_path):
    *_, ran = search(tmp_path, text=SHORT.replace("[base]", '[base]\nrecipe = "consensus"'))
    assert {(one.seed, bool(one.candidate)) for one in ran} == {(7, True), (1, False), (2, False)}


def test_task_without_a_metric_is_searched_by_the_loss(tmp_path):
    worst = search(tmp_path, lambda trial: outcome(float("nan"), None, 1 + drifts(trial)))[1][0].finalists[0]
    assert (worst.measure, worst.value, worst.reached) == ("loss", pytest.approx(1.3), 1)


def test_search_goes_on_after_a_ruined_training():
    def tried(harm):
        search = Search(Victim(), lambda candidates: [harm if "last=-1" in one else len(one) for (one,) in candidates])
        search.finalists(13)
        return len(search.tried)

    assert tried(math.inf) == tried(0)


def test_steady_attack_that_a_preview_underrates_gets_a_whole_run():
    whole = []

    def harm(attack):
        whole.append(attack)
        return {"slow-pull": 2, "fang": 1}.get(attack, 0)

    assert search_finalists(Victim(), harm, 0, preview=lambda attack: float(attack == "fang"))[:2] == [
        "slow-pull",
        "fang",
    ]
    assert len({*whole}) <= len(STEADY) + 10
    assert {*STEADY} <= {*listed_attacks()}


def test_finalists_of_a_preview_are_changed_further_in_whole_runs():
    def harm(attack):
        return 0 if (aim := parse(attack).aim) is None else abs(aim.mean) + abs(aim.side) + abs(aim.grow)

    previewed = []
    worst = search_finalists(Victim(), harm, preview=lambda attack: previewed.append(attack) or 0)[0]
    assert worst not in previewed


@pytest.mark.parametrize(("has_layers", "worst"), [(True, "fang,withhold"), (False, "fang")])
def test_search_withholds_where_each_node_judges_for_itself(has_layers, worst):
    def harms(candidates):
        return [("fang" in one) * len(one) for one in candidates]

    found = Search(Victim(has_layers=has_layers, judges_work=True), harms).finalists(0)
    assert ",".join(max(found, key=lambda one: harms([one]))) == worst
