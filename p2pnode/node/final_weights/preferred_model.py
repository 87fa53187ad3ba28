"""Finds the model of a set that a site's own test data clearly prefer to the main one, and tells the site's owner.

The main run's result is written before the other runs exist, so `record_preferred` adds to it after the set. Nothing
here changes which model a command takes. `p2pnode.sitedata.evaluation.preference` has the rule.
"""

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.findings import Finding
from p2pnode.node.final_weights.preferred_words import verdict
from p2pnode.node.final_weights.records import drop_verdicts
from p2pnode.outputs.preferred import VERDICT, VERDICT_CODE, PreferredJson
from p2pnode.outputs.result import as_result
from p2pnode.outputs.scores import ScoreJson
from p2pnode.sitedata.evaluation.preference import Preference, Tested, agreement, gain, preferred
from p2pnode.sitedata.evaluation.sample_scores import SampleScores, load_scores
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.run_sets import RunSet, is_due
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.storage.json_records import write_json


@dataclass(frozen=True)
class _RunScores:
    """Holds the scores of one run's exported model.

    Args:
        own, each: this site's score on its test data, and that of each sample if the run has kept them.
        others: the claims of the other sites that trained, on their test data.
    """

    own: ScoreJson
    each: SampleScores | None
    others: dict[str, ScoreJson]
    has_failed: bool


def preferred_model(home: Home, genesis: Genesis) -> PreferredJson | None:
    """Returns the preferred model among the finished runs of the set whose main run ends with this genesis, if any.

    Raises:
        ConfigError: if the index of runs is damaged.
    """
    runs = None if genesis.left_out else RunSet.of(Runs(home), genesis)
    if runs is None or runs.main is None or (main := _scores_of(runs.main)) is None:
        return None
    without = {name: one for name, run in runs.begun.items() if (one := _scores_of(run)) and not one.has_failed}
    is_table = genesis.training.is_of_tables
    pairs = {name: pair for name, one in without.items() if (pair := _pair(main, one, is_table=is_table))}
    if (found := preferred(pairs, len(runs.planned))) is None:
        return None
    gains, number = [*_gains_of_others(found, main, without[found.without])], runs.begun[found.without].number
    return {
        "without": found.without,
        "run": number,
        "measure": found.main.measure,
        "score": found.other.value,
        "main_score": found.main.value if math.isfinite(found.main.value) else None,
        "interval": found.interval,
        "accuracy": found.other.accuracy,
        "main_accuracy": found.main.accuracy,
        "samples": found.main.samples,
        "others": agreement(gains, genesis.f),
        "others_better": sum(one > 0 for one in gains),
        "others_compared": len(gains),
        "export": export_command(str(home.path), found.without, number),
    }


def export_command(home: str, without: str, run: int) -> str:
    """Returns the shell's command that exports the model of this run."""
    return shlex.join(["p2pnode", "export", home, f"without-{without}.safetensors", "--run", str(run)])


def record_preferred(home: Home) -> Finding | None:
    """Puts the preferred model first in the main run's result, once the home's set has ended. Returns that verdict.

    The caller holds the home's lock, or knows that no node runs in it.

    Raises:
        ConfigError: if the index of runs is damaged.
        DiskError: if the disk fails.
    """
    if (genesis := genesis_in(home.genesis)) is None or genesis.left_out or is_due(home):
        return None
    found, stored = preferred_model(home, genesis), about(home.result)
    if found is None and "preferred" not in stored:
        return None
    result = {key: value for key, value in stored.items() if key != "preferred"}
    drop_verdicts(result, [VERDICT])
    finding = None
    if found is not None:
        finding = Finding.of(VERDICT_CODE, "note", text := verdict(found, stored["name"]))
        result["verdicts"].insert(0, {"kind": VERDICT, "text": text})
        result["findings"].insert(0, finding.as_json())
        result = {"preferred": found, **result}
    write_json(home.result, result, indent=2)
    return finding


def _scores_of(run: Run) -> _RunScores | None:
    """Returns None unless the run has finished here with a score on held-out data."""
    if run.entry.deleted or not run.finished or run.genesis is None:
        return None
    result = as_result(about(run.files.result))
    final = scores.get("final") if (scores := result.get("scores")) else None
    if not final or (own := final["own"]) is None or not own["held_out"]:
        return None
    others = {name: one for name, one in final["sites"].items() if name != result["name"] and one["held_out"]}
    return _RunScores(own, load_scores(run.files.sample_scores, run.genesis.network), others, bool(result["failure"]))


def _pair(main: _RunScores, other: _RunScores, *, is_table: bool) -> tuple[Tested, Tested] | None:
    """Returns both models' scores, or None if they are not of the same data.

    A table's loss would not do, because each run scales a target by its own statistics.
    """
    if main.own["samples"] != other.own["samples"]:
        return None
    if main.each is not None and other.each is not None:
        if (main.each.labels, main.each.tested.measure) != (other.each.labels, other.each.tested.measure):
            return None
        first, second = main.each.tested, other.each.tested
    elif not is_table:
        accuracies = (_value(one.own, "accuracy") for one in (main, other))
        measure = "accuracy" if all(one is not None and 0 <= one <= 1 for one in accuracies) else "loss"
        first, second = (_mean(one.own, measure) for one in (main, other))
    elif other.each is not None and (other.each.tested.measure in main.own["metrics"] or main.own["loss"] is None):
        first, second = (_mean(one.own, other.each.tested.measure) for one in (main, other))
    else:
        return None
    if is_table:
        return first, second
    return replace(first, loss=_mean(main.own, "loss").value), replace(second, loss=_mean(other.own, "loss").value)


def _mean(score: ScoreJson, measure: str) -> Tested:
    """Returns a mean score of a result, which has no value in place of one that is not finite."""
    value = _value(score, measure)
    return Tested(measure, math.nan if value is None else value, score["samples"])


def _gains_of_others(found: Preference, main: _RunScores, other: _RunScores) -> Iterator[float]:
    """Yields the gain that each other site claims. This site's own score says which measures the claims have."""
    measure = next((one for one in (found.main.measure, "accuracy") if one in main.own["metrics"]), "loss")
    for name in main.others.keys() & other.others.keys():
        scores = main.others[name], other.others[name]
        first, second = (_value(one, measure) for one in scores)
        if first is not None and second is not None and scores[0]["samples"] == scores[1]["samples"]:
            yield gain(measure, first, second)


def _value(score: ScoreJson, measure: str) -> float | None:
    return score["loss"] if measure == "loss" else score["metrics"].get(measure)
