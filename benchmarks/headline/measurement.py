"""Searches the worst attacks on each network of the README's table, and trains all else that the table needs."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.app import tracked
from benchmarks.headline.byzfl_grid import BYZFL, SCREENING, ByzflGrid, tuned
from benchmarks.headline.real_nodes import on_real_nodes
from benchmarks.headline.table import CONSENSUS, OURS, SEEDS, SERVER, TRIMMED, UNDEFENDED, Network, searched_servers
from benchmarks.quality.attacked import CALM, Grid, SeedRuns, SeedSearch
from benchmarks.quality.results import Results
from benchmarks.searched import BUDGET
from p2pnode.cli.options import names
from p2pnode.testbed.attacks.aiming.worst import FAR, SEARCH_SEED
from p2pnode.testbed.attacks.registry import SCOPES, WITHHOLD, parse

SEARCHED_SERVERS = 3
"""At most so many networks of ByzFL get a search."""

_SERVERS_PREVIEW = 10
"""A search ranks its attacks on ByzFL in runs that are so many times shorter. These still have twice our exchanges."""


@dataclass(frozen=True)
class Measurement:
    """Adds the runs to `known` that it lacks. The many shorter runs of the searches go to `previews`."""

    data: Path
    known: Results
    previews: Results

    def complete(self) -> None:
        self.on_real_nodes(self.in_one_process())

    def in_one_process(self) -> list[str]:
        """Returns the worst attacks that the searches have found."""
        searches = [search for network in OURS for search in self._searches(network)]
        found = [attack for search in tracked(searches) for attack in search.finds()]
        servers = self.search_byzfl(found)
        found += [attack for server in servers for attack in self._searches(server)[0].finds()]
        # A search is partly luck, so each network and each seed also meets the worst attacks of the others.
        for network in tracked([*OURS, *servers]):
            for search in self._searches(network):
                list(search.rows(_fitting(found, network.grid), keeps_worst=True))
        for seed in SEEDS:
            runs = SeedRuns(CONSENSUS, self.data, seed, self.known)
            runs.mark()
            for name in (f"undefended {CALM}", UNDEFENDED):
                runs.result(name)
        return found

    def on_real_nodes(self, found: Sequence[str]) -> None:
        """Repeats each seed's worst attack of those that real nodes can run."""
        for network, seed in tracked([(network, seed) for network in OURS for seed in SEEDS]):
            runs = SeedRuns(network.grid, self.data, seed, self.known)
            if self.known.get(run := runs.key(network.on_real_nodes)) is None:
                can_run = network.grid.victim(network.column, runs.work).runs
                possible = [one for one in _fitting(found, network.grid) if can_run(names(one)[0])]
                attack = max(possible or [FAR], key=partial(runs.harm, network.column))
                self.known.add(run, on_real_nodes(network.grid, network.column, attack, self.data, seed))

    def search_byzfl(self, ours: Sequence[str]) -> list[Network]:
        """Returns the networks that had a search. Each was the most robust one under all attacks found until then.

        Their runs take far longer than ours, so one search serves all seeds.
        """
        attacks, searched, stored = [*SCREENING, *_fitting(ours, SERVER)], list[Network](), searched_servers(self.known)
        while len(searched) < SEARCHED_SERVERS:
            grid = stored.pop(0) if stored else tuned(SERVER, attacks, self._practice)
            if (leader := Network(BYZFL, grid)) in searched:
                break
            searched.append(leader)
            attacks += self._searches(leader)[0].finds()
        return searched

    def _practice(self, grid: ByzflGrid, attack: str) -> float:
        return -SeedRuns(grid, self.data, SEARCH_SEED, self.previews).harm("default", attack)

    def _searches(self, network: Network) -> list[SeedSearch]:
        grid = network.grid
        shorter = replace(grid, rounds=grid.rounds // (_SERVERS_PREVIEW if isinstance(grid, ByzflGrid) else 2))
        return [
            SeedSearch(
                SeedRuns(grid, self.data, seed, self.known),
                SeedRuns(shorter, self.data, seed, self.previews),
                BUDGET,
                (network.column, CALM),
            )
            for seed in SEEDS
        ]


def _fitting(attacks: Iterable[str], grid: Grid) -> list[str]:
    """Returns each attack once, as far as this network can meet it. Only `trimmed` has all scopes, and withholding."""
    if grid != TRIMMED:
        barred = SCOPES if grid == CONSENSUS else ("rotated",)
        attacks = [one.removesuffix(f",{WITHHOLD}") for one in attacks if parse(names(one)[0]).name not in barred]
    return [*dict.fromkeys(attacks)]
