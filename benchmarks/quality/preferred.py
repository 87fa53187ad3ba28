"""How good the model of a set is to which an honest site's test data point, on other data of the same kind."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple

import numpy as np
import torch
import typer
from numpy.typing import NDArray

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.quality.model_sets import ATTACKER, SET_WORKLOADS, ModelSets
from benchmarks.quality.workloads import SITES, Workload
from p2pnode.sitedata.evaluation.preference import BRIER, Tested, brier_scores, preferred
from p2pnode.sitedata.statistics import Numbers

SEEDS = (11, 12, 13)
"""The rule was fixed on the seeds 100 and 101."""

AIMED = "aimed=mean=-1+last=-1+earlier=-1+momentum=0.23+spread=-0.83+site=-0.21+large=1+side=0.31+noise=0.03+reach=0.5"
"""The search for the worst attack found this on `non_iid`, with the seed 1000 and a budget of 48."""

ATTACKS = {"non_iid": (None, "alie=10", AIMED, "ascent"), "text": (None, "drift")}

TESTS = ("common", "means", "skewed")


@dataclass(frozen=True, slots=True)
class Row:
    """The honest sites of all seeds. Accuracies are in percent, on the half of the test data that has not chosen.

    Args:
        tests: With `common`, a site tests on all classes, as in the workload. With `means`, it knows only each model's
            accuracy and loss on these data, as a script does. With `skewed`, it tests on its training data's classes.
        pointed: So many of the `sites` are pointed to another model than the main one.
        taken: This is the mean accuracy of the model to which a site is pointed, or else of the main one.
        reference: This is that of the model without the attacker, or of the main one if nobody attacks.
        worst_loss: The taken model is at most so many points below the reference.
        missed: At so many sites, it is more than two points below.
    """

    workload: str
    attack: str
    tests: str
    sites: int
    pointed: int
    main: float
    taken: float
    reference: float
    worst_loss: float
    missed: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """One site's figures, as in `Row`."""

    is_pointed: bool
    main: float
    taken: float
    reference: float


class Answers(NamedTuple):
    """Whether a model is right on each test sample, and its Brier score and its loss there."""

    right: NDArray[np.bool_]
    brier: Numbers
    loss: Numbers


class Split(NamedTuple):
    """A site `chooses` on some test samples. `fresh` has the weights with which the others judge its choice."""

    chooses: NDArray[np.bool_]
    fresh: Numbers


@app.command()
def better_model(
    data_dir: Annotated[Path, typer.Option(help="Folder that holds fashion-mnist/ and banking77/, as for `quality`.")],
    seed: Annotated[list[int] | None, typer.Option(min=0, help="Default: 11, 12 and 13.")] = None,
    models: Annotated[
        Path | None, typer.Option(help="Keep the trained models in this folder, and reuse those that it has.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """How good the model is to which --leave-one-out points a site, with one attacker among five and with none.

    The sites train in one process, and the node's own rule decides. Use a new folder after the training has changed.
    """
    torch.set_num_threads(1)

    def rows(folder: Path) -> Iterator[Row]:
        for name, attack in tracked([(name, attack) for name, attacks in ATTACKS.items() for attack in attacks]):
            found: dict[str, list[Outcome]] = {tests: [] for tests in TESTS}
            reference = ATTACKER if attack else None
            for number in seed or SEEDS:
                sets = ModelSets(SET_WORKLOADS[name](data_dir, number, SITES), number, folder / name)
                answers = {without: _answers(sets, attack, without) for without in (None, *range(SITES))}
                for tests, site in product(TESTS, range(ATTACKER if attack else SITES)):
                    split = _halves(sets.work, site, number, is_skewed=tests == "skewed")
                    found[tests].append(outcome(answers, split, reference, has_each=tests != "means"))
            yield from (_row(name, attack, tests, outcomes) for tests, outcomes in found.items())

    with TemporaryDirectory() as scratch:
        report(rows(models or Path(scratch)), as_json, "The model to which a site is pointed; accuracies in percent")


def outcome(models: Mapping[int | None, Answers], split: Split, reference: int | None, *, has_each: bool) -> Outcome:
    """Lets a site choose on some test samples, and scores its choice on others.

    Args:
        models: These are the models' answers, by the site that each leaves out. The main model has None.
        has_each: The site knows the score of each sample, and not only the accuracy and the loss.
    """

    def tested(model: Answers) -> Tested:
        accuracy, each = float(model.right[split.chooses].mean()), model.brier[split.chooses]
        found = Tested.of_samples(BRIER, each, None, accuracy) if has_each else Tested("accuracy", accuracy, len(each))
        return replace(found, loss=float(model.loss[split.chooses].mean()))

    pairs = {str(site): (tested(models[None]), tested(one)) for site, one in models.items() if site is not None}
    found = preferred(pairs, len(pairs))
    compared = (models[one].right for one in (None, None if found is None else int(found.without), reference))
    return Outcome(found is not None, *(100 * float(np.average(right, weights=split.fresh)) for right in compared))


def _answers(sets: ModelSets, attack: str | None, without: int | None) -> Answers:
    risks, labels = sets.probabilities(attack, without), sets.work.test[1].numpy()
    true = risks[np.arange(len(labels)), labels].clip(min=np.finfo(np.float32).tiny)
    return Answers(risks.argmax(1) == labels, brier_scores(risks, labels), -np.log(true))


def _halves(work: Workload, site: int, seed: int, *, is_skewed: bool) -> Split:
    """Splits the test data in a way of the site's own."""
    random, trained, labels = np.random.default_rng([seed, site]), work.train[1].numpy(), work.test[1].numpy()
    is_first, shares = random.permutation(len(labels)) % 2 == 0, np.ones(len(labels))
    if is_skewed:  # A site gets the same share of each class as of its training samples.
        classes = np.bincount(trained)
        shares = (np.bincount(trained[work.parts[site]], minlength=len(classes)) / classes)[labels]
    return Split(is_first & (random.random(len(labels)) < shares), shares * ~is_first)


def _row(workload: str, attack: str | None, tests: str, sites: list[Outcome]) -> Row:
    losses = [one.reference - one.taken for one in sites]
    return Row(
        workload,
        "aimed" if attack == AIMED else attack or "none",
        tests,
        sites=len(sites),
        pointed=sum(one.is_pointed for one in sites),
        main=fmean(one.main for one in sites),
        taken=fmean(one.taken for one in sites),
        reference=fmean(one.reference for one in sites),
        worst_loss=max(losses),
        missed=sum(one > 2 for one in losses),
    )
