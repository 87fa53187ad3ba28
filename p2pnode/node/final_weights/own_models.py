"""Keeps the models that a site trains for itself, and puts the choice among them and the joint model into its result.

Nothing here leaves the site. `p2pnode.sitedata.evaluation.choice` has the rule.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import disk_errors
from p2pnode.findings import Finding
from p2pnode.monitoring.log import Log, code_of
from p2pnode.monitoring.members.words import account_in, findings_of
from p2pnode.node.final_weights.own_runs import OWN, next_step, own_file
from p2pnode.node.final_weights.records import drop_verdicts
from p2pnode.node.final_weights.saving import file_content, run_metadata
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import ModelVerdict
from p2pnode.node.runtime.status import Result
from p2pnode.outputs.comparison import OWN_VERDICTS, ChoiceJson, ModelKind
from p2pnode.sitedata.evaluation.choice import Candidate, candidates_of, choose, lag
from p2pnode.sitedata.evaluation.preference import Tested
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.storage.homes.kept_models import file_digest
from p2pnode.storage.homes.run_files import about
from p2pnode.storage.json_records import write_json
from p2pnode.training.parameters import weights

CHEAP_NUMBERS = 2**25
"""Without `compare`, only a model with at most so many numbers gets a tuned copy."""


def save_own(home: Home, genesis: Genesis, kind: ModelKind, module: nn.Module, scaler: Scaler | None) -> str:
    """Writes one of the site's own models, whose inputs this scaler scales, and returns the file's digest."""
    schema = genesis.training.data
    described = run_metadata(genesis, genesis.training.steps) | {OWN: kind, "seed": genesis.seed}
    described |= {} if schema is None else data_metadata(schema, scaler)
    content = file_content(module, described, home.start, plain=genesis.ends_certified)
    weights.write_tensors(file := own_file(home, kind), *content)
    with disk_errors(file):
        return file_digest(file)


def tested_by_script(joint: Score, other: Score) -> tuple[Tested, Tested]:
    """Returns two scores of a script by their accuracy, or by their loss if it states none."""
    has_accuracy = all(0 <= one.metrics.get("accuracy", -1) <= 1 for one in (joint, other))
    first, second = (
        Tested("accuracy", one.metrics["accuracy"], one.samples)
        if has_accuracy
        else Tested("loss", one.loss, one.samples)
        for one in (joint, other)
    )
    return first, second


def _verdict(
    home: Home, models: Mapping[ModelKind, Candidate], choice: ChoiceJson, told: Collection[str]
) -> ModelVerdict | None:
    """Returns the warning that the joint model is clearly worse at this site than an own one.

    Args:
        told: the kinds of the result's other verdicts. One of them may already say that the model does not suit.
    """
    if (ahead := lag(models)) is None or (ahead == "tuned" and "worse than local" in told):
        return None
    found = f"{choice['summary'].removesuffix('.')}. Remedy: {next_step(home, choice)}"
    if ahead == "alone":
        return ModelVerdict("worse than alone", f"the joint model is worse here than training alone. {found}")
    return ModelVerdict("better at home", f"the joint model does not suit this site's data. {found}")


def with_own_models(result: Result, models: Mapping[ModelKind, Candidate], home: Home, log: Log) -> Result:
    """Returns the result with the choice among these models, and tells the site's owner."""
    choice = choose(models)
    verdict = _verdict(home, models, choice, [one.kind for one in result.verdicts])
    if result.privacy is None:  # These figures have no noise.
        if verdict is None:
            log.info("choice", advice=f"{choice['summary']} {next_step(home, choice)}")
        else:
            log.warning("verdict", code=code_of("verdict", verdict.kind), reason=verdict.text)
    return replace(result, choice=choice, verdicts=(*result.verdicts, *filter(None, [verdict])))


def add_to_result(home: Home, kind: ModelKind, joint: Tested, own: Candidate) -> None:
    """Adds a model to the choice in the saved result, or replaces the one of its kind. The caller holds the lock."""
    result: dict[str, Any] = about(home.result)
    earlier = candidates_of(result["choice"]) if result.get("choice") else {}
    models = {name: one for name, one in earlier.items() if one.tested.measure == joint.measure}
    models |= {"joint": Candidate(joint), kind: own}
    result["choice"] = choose(models)
    standing_out = findings_of(account_in(result), result["name"], finished=True).get(result["name"])
    told = drop_verdicts(result, OWN_VERDICTS)
    if (verdict := _verdict(home, models, result["choice"], told)) is not None:
        result["findings"] = [one for one in result["findings"] if not standing_out or one != standing_out.as_json()]
        result["verdicts"].append({"kind": verdict.kind, "text": verdict.text})
        result["findings"].append(Finding.of(code_of("verdict", verdict.kind), "note", verdict.text).as_json())
    write_json(home.result, result, indent=2)
