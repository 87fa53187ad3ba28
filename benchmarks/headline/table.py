"""Makes the headline's table from stored runs. Each run is stored under its network, its seed and its attack."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from benchmarks.headline.networks import ABSENT, ALONE, BYZFL, FALSE_LABELS, REAL, RECIPES, SEEDS, UNDEFENDED, Setting
from benchmarks.quality.results import MEASURED, Result, Results, Run, incomplete
from p2pnode.testbed.experiments.grid import NO_ATTACK

STORED = MEASURED / "headline.jsonl"
"""The README's table is made from these runs."""

_SETTING = Setting(None)


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a test accuracy in percent or a test loss, and a mean of the seeds unless its name says otherwise.

    Args:
        all_honest, fifth_absent, false_labels, fifth_attacks: The fifth site trains, sends nothing, trains honestly on
            false labels, or runs the worst `attack`.
        worst_seed, on_real_nodes: These are under the same attack.
        reached: On real nodes, the attack took part in at least this percentage of a run's aggregations.
        real_all_honest, real_false_labels: Real nodes repeat these two cells on the first seed alone.
    """

    network: str
    all_honest: float
    all_honest_loss: float
    fifth_absent: float
    fifth_absent_loss: float
    false_labels: float
    false_labels_loss: float
    fifth_attacks: float
    fifth_attacks_loss: float
    worst_seed: float
    on_real_nodes: float | None = None
    on_real_nodes_loss: float | None = None
    reached: float | None = None
    attack: str | None = None
    real_all_honest: float | None = None
    real_false_labels: float | None = None


def rows(known: Results) -> Iterator[Row]:
    """Raises a `ConfigError` if a run is missing."""
    for network in (*RECIPES, best_of_byzfl(known), UNDEFENDED):
        yield _row(known, network)
    cell = percent_and_loss(alone := results_of(known, ALONE, NO_ATTACK))  # The fifth site does not matter to it.
    yield Row(ALONE, *cell, *cell, *cell, *cell, _lowest_percent(alone))


def _row(known: Results, network: str) -> Row:
    attack = worst_attack(known, network)
    honest, absent, false, attacked = (
        percent_and_loss(results_of(known, network, one)) for one in (NO_ATTACK, ABSENT, FALSE_LABELS, attack)
    )
    worst_seed = _lowest_percent(results_of(known, network, attack))
    row = Row(network, *honest, *absent, *false, *attacked, worst_seed, attack=attack)
    if network not in RECIPES:
        return row
    percent, loss = percent_and_loss(real := results_of(known, REAL + network, attack))
    reached = 100 * min(one.reached or 0.0 for one in real)
    row = replace(row, on_real_nodes=percent, on_real_nodes_loss=loss, reached=reached)
    calm, flipped = (_percent(results_of(known, REAL + network, one, SEEDS[:1])) for one in (NO_ATTACK, FALSE_LABELS))
    return replace(row, real_all_honest=calm, real_false_labels=flipped)


def worst_attack(known: Results, network: str) -> str:
    """Returns the worst of all attacks that this network has met on the table's seeds. False labels are one of them."""
    if not (attacks := [run.column for run in _attacked(known) if run.workload == network]):
        raise incomplete(f"{network} under an attack")
    return min(attacks, key=lambda attack: _percent(results_of(known, network, attack)))


def best_of_byzfl(known: Results) -> str:
    """Returns the network of ByzFL that keeps most under its own worst attack."""
    if not (networks := [run.workload for run in _attacked(known) if run.workload.startswith(BYZFL)]):
        raise incomplete("ByzFL under an attack")
    return max(networks, key=lambda network: _percent(results_of(known, network, worst_attack(known, network))))


def results_of(known: Results, network: str, attack: str, seeds: Sequence[int] = SEEDS) -> list[Result]:
    """Returns the result of each seed."""
    return [known.require(_SETTING.run(network, attack, seed)) for seed in seeds]


def percent_and_loss(results: Sequence[Result]) -> tuple[float, float]:
    """Returns the mean accuracy in percent, and the mean loss."""
    return _percent(results), fmean(one.loss or 0.0 for one in results)


def _attacked(known: Results) -> list[Run]:
    current = (run for run in known if run == _SETTING.run(run.workload, run.column, SEEDS[-1]))
    return [run for run in current if run.column not in (NO_ATTACK, ABSENT)]


def _percent(results: Sequence[Result]) -> float:
    return 100 * fmean(one.score for one in results)


def _lowest_percent(results: Sequence[Result]) -> float:
    return 100 * min(one.score for one in results)
