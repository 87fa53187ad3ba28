"""Makes the headline's table from stored runs. Each run is stored under its network, its seed and its attack."""

from collections.abc import Iterator
from dataclasses import dataclass
from statistics import fmean

from benchmarks.headline.networks import ABSENT, ALONE, BYZFL, LONGER, REAL, RECIPES, SEEDS, UNDEFENDED, Setting
from benchmarks.quality.results import MEASURED, Result, Results, Run
from p2pnode.errors import ConfigError
from p2pnode.testbed.experiments.grid import NO_ATTACK

STORED = MEASURED / "headline.jsonl"
"""The README's table is made from these runs."""

_SETTING = Setting(None)


@dataclass(frozen=True, slots=True)
class Row:
    """Each figure is a test accuracy in percent, and a mean over the seeds unless its name says otherwise.

    Args:
        all_honest, fifth_absent, fifth_attacks: The fifth site trains, sends nothing, or runs the worst `attack`.
        worst_seed, on_real_nodes: These are under the same attack.
        longer_run: A run of four times the length meets the `longer_attack`. It has had no search of its own.
        reached: The attacks took part in at least this percentage of a run's aggregations.
    """

    network: str
    all_honest: float
    fifth_absent: float
    fifth_attacks: float
    worst_seed: float
    on_real_nodes: float | None = None
    longer_run: float | None = None
    reached: float | None = None
    attack: str | None = None
    longer_attack: str | None = None


def rows(known: Results) -> Iterator[Row]:
    """Raises a `ConfigError` if a run is missing."""
    for network in (*RECIPES, best_of_byzfl(known), UNDEFENDED):
        yield _row(known, network)
    alone, longer = (results_of(known, network, NO_ATTACK) for network in (ALONE, LONGER + ALONE))
    mean = _percent(alone)  # The fifth site does not matter to it.
    yield Row(ALONE, mean, mean, mean, _lowest_percent(alone), longer_run=_percent(longer))


def _row(known: Results, network: str) -> Row:
    attack = worst_attack(known, network)
    attacked = results_of(known, network, attack)
    real = results_of(known, REAL + network, attack) if network in RECIPES else []
    longer_attack = None if network == UNDEFENDED else worst_attack(known, LONGER + network)
    longer = results_of(known, LONGER + network, longer_attack) if longer_attack else []
    return Row(
        network,
        _percent(results_of(known, network, NO_ATTACK)),
        _percent(results_of(known, network, ABSENT)),
        _percent(attacked),
        worst_seed=_lowest_percent(attacked),
        on_real_nodes=_percent(real) if real else None,
        longer_run=_percent(longer) if longer else None,
        reached=100 * min(one.reached or 0.0 for one in attacked + real + longer),
        attack=attack,
        longer_attack=longer_attack,
    )


def worst_attack(known: Results, network: str) -> str:
    """Returns the worst of all attacks that this network has met on the table's seeds."""
    if not (attacks := [run.column for run in _attacked(known) if run.workload == network]):
        raise _incomplete(f"{network} under an attack")
    return min(attacks, key=lambda attack: _percent(results_of(known, network, attack)))


def best_of_byzfl(known: Results) -> str:
    """Returns the network of ByzFL that keeps most under its own worst attack."""
    if not (networks := [run.workload for run in _attacked(known) if run.workload.startswith(BYZFL)]):
        raise _incomplete("ByzFL under an attack")
    return max(networks, key=lambda network: _percent(results_of(known, network, worst_attack(known, network))))


def results_of(known: Results, network: str, attack: str) -> list[Result]:
    """Returns the result of each of the table's seeds."""
    if (found := known.of_all(_SETTING.run(network, attack, seed) for seed in SEEDS)) is None:
        raise _incomplete(f"{network} with the attack {attack}")
    return found


def _attacked(known: Results) -> list[Run]:
    current = (run for run in known if run == _SETTING.run(run.workload, run.column, SEEDS[-1]))
    return [run for run in current if run.column not in (NO_ATTACK, ABSENT)]


def _percent(results: list[Result]) -> float:
    return 100 * fmean(one.score for one in results)


def _lowest_percent(results: list[Result]) -> float:
    return 100 * min(one.score for one in results)


def _incomplete(what: str) -> ConfigError:
    return ConfigError(
        f"the results lack a run of {what}",
        remedy="let the measurement finish. Runs of another rule or revision do not count",
    )
