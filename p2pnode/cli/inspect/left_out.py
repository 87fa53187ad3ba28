"""Gathers what the runs of a set say about each site: how the model without it does there, and what it adds.

The content comes from the scores in the runs' results. Those of peers are claims, so no claim chooses the measure, and
`pooling` makes each summary.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import cast

from p2pnode.cli.inspect.site_report import read_results
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.outputs.left_out import AddsJson, ChangeJson, LeftOutJson, OverSitesJson, ValidationJson
from p2pnode.outputs.result import as_result
from p2pnode.outputs.scores import ScoreJson, ValidationScoreJson
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.sitedata.evaluation.pooling import Figure, Summary, mean_change, pooled
from p2pnode.storage.homes.run_sets import RunSet
from p2pnode.storage.homes.runs import Run, Runs

_HIGHER_IS_BETTER = {
    **dict.fromkeys(("AUC", "C-index", "accuracy"), True),
    **dict.fromkeys(("Brier score", "mean absolute error", "deviance", "loss"), False),
}


@dataclass
class _RunScores:
    """Holds the scores of one run's exported model, from the homes that have finished that run.

    Args:
        state: "finished", or the reason why there are no scores.
        number: the run's number in the home from which `state` is.
        tests: the score of each site that trained, on its test data.
        validation: the score of the site that was left out.
        own: the sites whose score is from their own result, and is not among the agreed claims.
    """

    state: str
    number: int | None = None
    tests: dict[str, ScoreJson] = field(default_factory=dict)
    validation: ValidationScoreJson | None = None
    own: set[str] = field(default_factory=set)


def of_homes(homes: Sequence[Home], genesis: Genesis) -> LeftOutJson | None:
    """Returns the content for the set of the run whose last genesis this is, or None if that run has no set.

    Args:
        homes: the home of one site, or those of a testnet's honest nodes. Each adds the scores that it has not shared.

    Raises:
        ConfigError: if a result or an index of runs is damaged.
    """
    sets = [found for home in homes if (found := RunSet.of(Runs(home), genesis)) is not None]
    if not sets:
        return None
    names = list(sets[0].planned)
    main = _scores_of([one.main for one in sets], "deleted")
    without = {}
    for place, name in enumerate(names):
        is_passed = any(later in one.begun for one in sets for later in names[place + 1 :])
        without[name] = _scores_of([one.begun.get(name) for one in sets], "missed" if is_passed else "not begun")
    measure, compared = _measures(genesis, [main, *without.values()])
    figures = {name: _figure(run.validation, measure) for name, run in without.items()}
    return {
        "f": genesis.f,
        "shared": bool(genesis.score_every),
        "complete": all(run.state == "finished" for run in (main, *without.values())),
        "main": {"run": main.number, "state": main.state},
        "given_start": genesis.training.model is not None and not genesis.training.is_of_tables,
        "measure": measure,
        "pooled": _as_json(pooled(list(figures.values()), measure, genesis.f)),
        "compared_by": compared,
        "higher_is_better": _HIGHER_IS_BETTER.get(compared),
        "sites": [
            {
                "name": name,
                "run": run.number,
                "state": run.state,
                "validation": _validation(name, run, figures[name], measure),
                "adds": _adds(main, run, [other for other in names if other != name], compared, genesis.f),
            }
            for name, run in without.items()
        ],
    }


def _scores_of(runs: Sequence[Run | None], absent: str) -> _RunScores:
    """Reads one run at each home. `absent` is its state if no home has it."""
    begun = [run for run in runs if run is not None]
    results = [
        (run, as_result(read_results(run.files.result))) for run in begun if run.finished and not run.entry.deleted
    ]
    good = [(run, result) for run, result in results if not result.get("failure")]
    if not good:
        if not begun:
            return _RunScores(absent)
        state = "failed" if results else "deleted" if begun[0].entry.deleted else "unfinished"
        return _RunScores(state, begun[0].number)
    found = _RunScores("finished", good[0][0].number)
    stated = [
        (result["name"], scores.get("final"), scores.get("left_out"))
        for _, result in good
        if (scores := result.get("scores"))
    ]
    for _, final, left_out in stated:
        if final:
            found.tests = final.get("sites", {}) | found.tests
        if left_out:
            found.validation = found.validation or left_out.get("claim")
    for name, final, left_out in stated:
        if left_out and left_out["member"] == name:
            if found.validation is None and left_out["own"] is not None:
                found.validation = left_out["own"]
                found.own.add(name)
        elif name not in found.tests and final and (own := final.get("own")) is not None:
            found.tests[name] = own
            found.own.add(name)
    return found


def _measures(genesis: Genesis, runs: Iterable[_RunScores]) -> tuple[str, str]:
    """Returns the measure of the validation, and the one by which two runs are compared on the same test data.

    The schema gives those of a table. Its loss would not do, because each run scales a target by its own statistics.
    Any other model is judged by the metric that most sites name first, if an honest site is among them.
    """
    schema = genesis.training.data
    if genesis.training.is_of_tables and schema is not None and schema.target is not None:
        if classes := schema.target.classes:
            return "AUC" if len(classes) == 2 else "accuracy", "Brier score"
        measure = {None: "mean absolute error", "cox": "C-index", "poisson": "deviance"}[schema.loss]
        return measure, measure
    first: dict[str, str] = {}
    own: set[str] = set()
    for run in runs:
        first = {name: next(iter(score["metrics"]), "loss") for name, score in run.tests.items()} | first
        own |= run.own
    trusted = (
        measure
        for measure, sites in Counter(first.values()).most_common()
        if sites >= one_honest_quorum(genesis.f) or any(first.get(name) == measure for name in own)
    )
    measure = next(trusted, "loss")
    return measure, measure


def _as_json(summary: Summary) -> OverSitesJson:
    return cast(OverSitesJson, asdict(summary))


def _figure(score: ScoreJson | None, measure: str) -> Figure:
    if score is None:
        return Figure(None)
    value = score["loss"] if measure == "loss" else score["metrics"].get(measure)
    from p2pnode.node.rounds.scores.claims import error_name  # it loads torch

    return Figure(value, score["metrics"].get(error_name(measure)), score["samples"])


def _validation(name: str, run: _RunScores, figure: Figure, measure: str) -> ValidationJson | None:
    if (score := run.validation) is None:
        return None
    return {
        "value": figure.usable,
        "interval": figure.interval(measure),
        "samples": score["samples"],
        "data": score["data"],
        "held_out": score["held_out"],
        "metrics": score["metrics"],
        "shared": name not in run.own,
    }


def _adds(main: _RunScores, without: _RunScores, others: Sequence[str], measure: str, f: int) -> AddsJson:
    """Compares each other site's scores in the two runs. A site whose number of test samples has changed has none."""
    sites: dict[str, ChangeJson] = {}
    changes = []
    for name in others:
        if name not in main.tests or name not in without.tests:
            continue
        one, other = (_figure(run.tests[name], measure) for run in (main, without))
        if one.usable is None or other.usable is None or one.samples != other.samples:
            continue
        change = one.usable - other.usable
        changes.append(Figure(change, samples=one.samples))
        sites[name] = {
            "with": one.usable,
            "without": other.usable,
            "change": change,
            "samples": one.samples,
            "held_out": main.tests[name]["held_out"],
            "shared": name not in main.own | without.own,
        }
    return {"summary": _as_json(mean_change(changes, f)), "sites": sites}
