"""Replaces the attack `worst` in an experiment by the one that a search finds for each cell.

The search trains on seeds of its own. Its finalists then train on the cell's seeds, and the cell gets the worst one.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from statistics import fmean
from typing import Literal

import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.testbed.attacks.aiming.aims import MISLABEL
from p2pnode.testbed.attacks.aiming.space import Attacks
from p2pnode.testbed.attacks.aiming.worst import Search, Victim, harm_of
from p2pnode.testbed.attacks.backdoor import class_scores
from p2pnode.testbed.attacks.false_sizes import lie_among
from p2pnode.testbed.attacks.label_flipping import poisoned
from p2pnode.testbed.attacks.registry import BACKDOORS, INVALID_VECTORS, ON_FALSE_LABELS, TO_EACH, WORST, parse
from p2pnode.testbed.attacks.triggers import labelled
from p2pnode.testbed.experiments.grid import Cell, Experiment, key_of
from p2pnode.testbed.experiments.results import Store
from p2pnode.testbed.experiments.summary import Spread
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.training.tasks.user_task import load_task


@dataclass(frozen=True, slots=True)
class Score:
    """The honest nodes' mean final score under one attack.

    Args:
        attack: as `--attack` takes it.
        measure: the accuracy if that is the task's first metric. Else the loss, as a metric may be better high or low.
        value: None if the training has failed or diverged.
        reached: as in `Outcome`, on average over the seeds.
    """

    attack: str
    measure: Literal["accuracy", "loss"]
    value: float | None
    reached: float | None


@dataclass(frozen=True, slots=True)
class WorstAttack:
    """The result of one search.

    Args:
        cell: the label of the first cell that has these settings.
        tried: the number of attacks that have trained on the `search_seeds`.
        finalists: their scores on the cell's `seeds`, with the worst first.
        failure: the first attack under which a training of the search has failed or diverged, with the error.
    """

    cell: str
    tried: int
    search_seeds: Sequence[int]
    seeds: Sequence[int]
    finalists: Sequence[Score]
    failure: str | None


class WorstAttacks:
    """Runs the searches of an experiment.

    Args:
        store: keeps the trials of the searches, so that an interrupted one continues.
        run: runs the trials of an experiment that this store lacks.
        tell: gets the cell's label, the number of attacks so far and the worst of them, whenever some have ended.
    """

    def __init__(
        self,
        planned: Experiment,
        store: Store,
        run: Callable[[Experiment], None],
        tell: Callable[[str, int, Score], None],
    ) -> None:
        self._planned, self._store, self._run, self._tell = planned, store, run, tell

    def find(self, results: Store) -> tuple[Experiment, list[WorstAttack]]:
        """Returns the experiment with the attacks that were found, and adds the records of their trials to `results`.

        Raises:
            ConfigError: if no attack of a search leaves a score.
        """
        found, chosen = [], dict[str, Trial]()
        for cell in self._planned.cells:
            if trials := [one for one in cell.trials.values() if WORST in one.attack and key_of(one) not in chosen]:
                result, attacks = self._search(cell.label if cell.choices or cell.extra else self._planned.name, trials)
                found.append(result)
                chosen |= {key_of(one): _under(one, attacks) for one in trials}
        for key in map(key_of, chosen.values()):
            if key not in results.records:
                results.append(self._store.records[key])

        def resolved(trials: Mapping[int, Trial]) -> dict[int, Trial]:
            return {seed: chosen.get(key_of(trial), trial) for seed, trial in trials.items()}

        cells = (
            replace(cell, trials=resolved(cell.trials), baselines=resolved(cell.baselines))
            for cell in self._planned.cells
        )
        return replace(self._planned, cells=tuple(cells)), found

    def _search(self, label: str, trials: Sequence[Trial]) -> tuple[WorstAttack, Attacks]:
        settings, first = self._planned.search, trials[0]
        practice = [replace(first, seed=seed).as_candidate() for seed in settings.seeds]
        scores, failures = list[Score](), list[str]()

        def harms(candidates: Sequence[Attacks]) -> list[float]:
            scores.extend(new := self._scores(practice, candidates))
            failed = (attacks for attacks, score in zip(candidates, new, strict=True) if score.value is None)
            failures.extend(self._failure([_under(trial, attacks) for trial in practice]) for attacks in failed)
            if len(failures) == len(scores):
                raise ConfigError(
                    f"{label}: no attack leaves a score to search by. {failures[0]}",
                    remedy='check that the experiment has a result with attack = "none"',
                    code="experiment.nothing-to-search",
                )
            self._tell(label, len(scores), max(scores, key=_harm))
            return [*map(_harm, new)]

        finalists = Search(victim_of(first), harms).finalists(settings.budget)
        ranked = sorted(zip(self._scores(trials, finalists), finalists, strict=True), key=lambda one: -_harm(one[0]))
        seeds, measured = [trial.seed for trial in trials], [score for score, _ in ranked]
        found = WorstAttack(label, len(scores), settings.seeds, seeds, measured, next(iter(failures), None))
        return found, ranked[0][1]

    def _failure(self, trials: Sequence[Trial]) -> str:
        errors = filter(None, (self._store.records[key_of(trial)].error for trial in trials))
        reason = next(errors, "the first metric is not the accuracy, and the loss is no number").partition("\n")[0]
        return f"Under {','.join(trials[0].attack)}: {reason}"

    def _scores(self, trials: Sequence[Trial], candidates: Sequence[Attacks]) -> list[Score]:
        """Runs these trials under each of the attacks."""
        cells = [
            Cell("grid", {"attack": ",".join(attacks)}, {}, {one.seed: _under(one, attacks) for one in trials}, {})
            for attacks in candidates
        ]
        self._run(replace(self._planned, cells=tuple(cells)))
        return [self._score(list(cell.trials.values())) for cell in cells]

    def _score(self, trials: Sequence[Trial]) -> Score:
        outcomes = [self._store.records[key_of(trial)].outcome for trial in trials]
        is_accuracy = all(one.metric == "accuracy" for one in outcomes if one is not None)
        values = [value for one in outcomes if one and (value := one.mean if is_accuracy else one.loss) is not None]
        value = fmean(values) if len(values) == len(trials) else None
        reached = Spread.of([one.reached if one else None for one in outcomes])
        return Score(
            ",".join(trials[0].attack), "accuracy" if is_accuracy else "loss", value, reached.mean if reached else None
        )


def victim_of(trial: Trial) -> Victim:
    """Describes a trial's network. If the trial names a lie about gradient sizes, the search adds no other."""
    sweep = _under(trial, ("zero",)).sweep()
    may_lie = sweep.states_sizes and not lie_among(trial.attack)
    return Victim(
        has_layers=sweep.plan().consensus is None,
        rotates=sweep.plan().rotates,
        states_sizes=may_lie and load_task(trial.task, trial.data_dir).optimiser is not None,
        runs=_runs(trial),
        judges_work=sweep.plan().judges_work,
    )


def _under(trial: Trial, attacks: Attacks) -> Trial:
    """Returns the trial with these attacks in place of `worst`. Its other attacks remain."""
    return replace(trial, attack=(*attacks, *(one for one in trial.attack if one != WORST)))


def _runs(trial: Trial) -> Callable[[str], bool]:
    """Returns a test of whether the trial can train to its end under an attack.

    It cannot if its task or its settings refuse the attack. Nor can it if the nodes need every member's vector, and the
    attack delivers none. Any silent member stops such a network, which says nothing about its rule.
    An attack that the trial names beside the search is not added again.
    """
    scenario = _under(trial, ("zero",)).sweep().scenario(trial.seed)
    committee, exchanges = scenario.exchanging, scenario.recipe.exchanges
    needs_attackers = any(one.quorum(committee) > committee.n - trial.byzantine for one in exchanges)
    is_consistent = any(BROADCASTS[one.broadcast].consistent for one in exchanges) and not scenario.recipe.consensus
    undelivered = INVALID_VECTORS | TO_EACH if is_consistent else INVALID_VECTORS
    task = cache(partial(load_task, trial.task, trial.data_dir))

    def runs(attack: str) -> bool:
        name, aim, attacked = parse(attack).name, parse(attack).aim, _under(trial, (attack,))
        if attack in trial.attack or (needs_attackers and name in undelivered):
            return False
        try:
            attacked.sweep()
            needs_classes = name in ON_FALSE_LABELS or name in BACKDOORS or (aim is not None and aim.goal == MISLABEL)
            if needs_classes or (aim is not None and aim.chooses_samples):
                poisoned(task(), attacked.attack)
            if needs_classes:
                features, _ = labelled(name, *task().train.take(torch.arange(1, device="cpu")))
                class_scores(name, task().factory(), features)
        except ConfigError:
            return False
        return True

    return runs


def _harm(score: Score) -> float:
    return harm_of(score.value, is_accuracy=score.measure == "accuracy")
