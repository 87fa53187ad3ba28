"""Measures how much longer the rounds of `consensus` take under each attack, in simulated time."""

import gc
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Quick, app, report, tracked
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.testbed.attacks.registry import ON_MASKS, ON_NEWTON, ON_SIZES, ON_THE_PROTOCOL
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.schedules import TIMELY_SCHEDULE
from p2pnode.testbed.simulation.speeds import LINK_BYTES_PER_S, Speeds
from p2pnode.testbed.simulation.sweep import Sweep

PARAMETERS = 10_000_000
MESSAGE_S = 0.025

ATTACKS = (
    *sorted(ON_THE_PROTOCOL - ON_MASKS - ON_NEWTON - ON_SIZES),
    "twins",
    *("alie", "stale", "nan", "wrong-length"),
    *(f"{one},false-state" for one in ("ignore-requests", "unfinished", "trickle", "stall")),
)
"""An attack on updates waits for the honest ones as `alie` does, or trains as `stale` does, or is invalid.

With `false-state`, a round needs every honest member, also the victim of the other attack.
"""


@dataclass(frozen=True, slots=True)
class Row:
    """The rounds of one run, in simulated seconds.

    Args:
        target_s: twice the mean of a calm run, and one shortest patience.
        honest_counted: the share of honest updates that count.
    """

    attack: str
    mean_s: float
    longest_s: float
    target_s: float
    within_target: bool
    honest_counted: float


class _SteadyNetwork(RoundNetwork):
    """All honest nodes have a state, all links are equal, and all nodes train for so many seconds."""

    _troubles = ("",)
    _optimizer_models = (2,)  # as Adam's

    def __init__(self, sweep: Sweep, training_s: float) -> None:
        super().__init__(sweep.checked().scenario(0), 0)
        training = dict.fromkeys(self._members, training_s)
        self.speeds = Speeds(MESSAGE_S, self._update_bytes / LINK_BYTES_PER_S, training, timely=True)
        self._delays = SteadyDelays(self.random, 0.0)


@app.command("delays")
def delays(
    attack: Annotated[list[str] | None, typer.Option(help="Attacks of one run; repeat it. Default: all kinds.")] = None,
    training: Annotated[float, typer.Option(min=0, help="Seconds that a member trains in a round.")] = 1.0,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Simulate 50 rounds of 25 members, of which 8 adjacent ones attack: 10 million parameters, 100 Mbit/s, 25 ms."""
    nodes, steps = (4, 4) if quick else (25, 50)
    report(measure(attack or ATTACKS, nodes, steps, training), as_json, f"Rounds of {nodes} members, simulated")


def measure(attacks: Sequence[str], nodes: int, steps: int, training_s: float) -> Iterator[Row]:
    """A row for a calm run, and one for each attack."""
    f, target_s = (nodes - 1) // 3, 0.0
    for attack in tracked(["none", *attacks]):
        liars, names = (0, ()) if attack == "none" else (f, tuple(attack.split(",")))
        sweep = Sweep(nodes, liars, f, "consensus", (names,), (TIMELY_SCHEDULE,), steps, parameters=(PARAMETERS,))
        network = _SteadyNetwork(sweep, training_s)
        gc.disable()  # it would scan the growing history of the run again and again
        try:
            network.run()
        except Violation as violation:
            raise BenchFailed(f"{attack}: {violation}") from violation
        finally:
            gc.enable()
        rounds = {slot: seconds for slot, seconds in network.costs.seconds.items() if slot.exchange == TRAINING}
        mean_s, honest = fmean(rounds.values()), network.scenario.honest
        target_s = target_s or 2 * mean_s + network.scenario.recipe.patience_s
        counted = fmean(one in network.round_checks.choices[slot].origins for slot in rounds for one in honest)
        yield Row(attack, mean_s, max(rounds.values()), target_s, mean_s <= target_s, counted)
