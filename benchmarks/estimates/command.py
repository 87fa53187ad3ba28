"""The command `estimates`, which compares many tables with the libraries, and lists all that is not right."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from benchmarks.app import AsJson, app, report, tracked

if TYPE_CHECKING:
    from benchmarks.estimates.comparison import Comparison
    from benchmarks.estimates.in_process import Results
    from benchmarks.estimates.real_nodes import Network
    from benchmarks.estimates.tables import Table


class Part(StrEnum):
    SEARCH = "search"
    HARD = "hard"
    NODES = "nodes"
    PUBLIC = "public"
    MILLION = "million"


@dataclass(frozen=True, slots=True)
class Row:
    """The comparison of one table, or of all tables of one kind. `Comparison` describes most fields.

    Args:
        withholding: the tables in which small cells keep rows out of the estimates.
        model_rounds, study_rounds: the most that a fit has taken. Real nodes state the model's steps, not its rounds.
        seconds, peak_mib: the time of the testnet, and the most memory that each node has held.
    """

    name: str
    tables: int
    withholding: int
    compared: int
    named: int
    wrong: int
    needless: int
    unchecked: int
    model_rounds: int
    study_rounds: int
    gaps: dict[str, float]
    seconds: float | None = None
    peak_mib: dict[str, float | None] | None = None


@app.command("estimates")
def estimates(
    part: Annotated[list[Part] | None, typer.Option(help="Default: all. The last three run on real nodes.")] = None,
    tables: Annotated[int, typer.Option(min=1, help="Tables of the search.")] = 200,
    first: Annotated[int, typer.Option(min=0, help="Seed of its first table.")] = 0,
    data_dir: Annotated[Path, typer.Option(help="Folder with the four hospitals' files.")] = Path("data/heart"),
    as_json: AsJson = False,
) -> None:
    """Compare models and estimates with statsmodels, lifelines and R's survival, which it needs."""
    from benchmarks.estimates import real_nodes
    from benchmarks.estimates.libraries import require_libraries

    def rows() -> Iterator[Row]:
        for one in part or Part:
            match one:
                case Part.SEARCH:
                    yield from _search(range(first, first + tables))
                case Part.HARD:
                    yield from _hard_cases()
                case Part.NODES:
                    yield from _on_nodes(real_nodes.generated_networks())
                case Part.PUBLIC:
                    yield from _on_nodes(real_nodes.public_networks(data_dir))
                case Part.MILLION:
                    yield from _on_nodes([real_nodes.million_rows()])

    require_libraries()
    report(rows(), as_json, "Models and estimates beside the libraries'")


def _search(seeds: range) -> Iterator[Row]:
    from benchmarks.estimates.tables import draw

    by_kind: dict[str, list[tuple[Comparison, Results]]] = {}
    for table in map(draw, tracked(seeds, "seed {}".format)):
        by_kind.setdefault(table.kind, []).append(_in_process(table))
        _list_misses(table.name, by_kind[table.kind][-1][0])
    return (_row(kind, found) for kind, found in by_kind.items())


def _hard_cases() -> Iterator[Row]:
    from benchmarks.estimates.hard_cases import hard_cases

    for case in tracked(list(hard_cases()), lambda case: case.table.name):
        comparison, results = _in_process(case.table)
        found = {one["term"].partition(",")[0]: one["gap"] for one in results.terms if one["gap"]}
        if (found, results.fits[0]["errors"]) != (case.gaps, case.errors):
            comparison.wrong.append(f"it has the gaps {found}, and {results.fits[0]['errors']} errors")
        _list_misses(case.table.name, comparison)
        yield _row(case.table.name, [(comparison, results)])


def _in_process(table: Table) -> tuple[Comparison, Results]:
    """If small cells withhold rows, the estimates are compared once more, with sites that withhold none for that."""
    from benchmarks.estimates.comparison import Comparison
    from benchmarks.estimates.in_process import results_of
    from p2pnode.config.newton import CELL_PATIENTS_MIN

    comparison, results = Comparison(), results_of(table)
    comparison.of_model(table, results)
    comparison.of_estimates(table, results, CELL_PATIENTS_MIN)
    if comparison.withheld:
        comparison.of_estimates(table, results_of(table, least=1), least=1)
    return comparison, results


def _on_nodes(networks: Iterable[Network]) -> Iterator[Row]:
    from benchmarks.estimates.real_nodes import run

    for network in tracked(list(networks), lambda one: one.name):
        with TemporaryDirectory() as folder:
            comparison, results, summary = run(network, Path(folder))
        _list_misses(network.name, comparison)
        peaks = {node["name"]: node["peak_rss_mib"] for node in summary["honest"]}
        yield _row(network.name, [(comparison, results)], summary["seconds"], peaks)


def _list_misses(name: str, comparison: Comparison) -> None:
    for kind in "wrong", "needless", "unchecked":
        for line in getattr(comparison, kind):
            typer.echo(f"{kind}: {name}: {line}", err=True)


def _row(
    name: str,
    found: list[tuple[Comparison, Results]],
    seconds: float | None = None,
    peak_mib: dict[str, float | None] | None = None,
) -> Row:
    comparisons = [comparison for comparison, _ in found]
    keys = dict.fromkeys(key for one in comparisons for key in one.gaps)
    return Row(
        name,
        tables=len(found),
        withholding=sum(one.withheld > 0 for one in comparisons),
        compared=sum(one.compared for one in comparisons),
        named=sum(one.named for one in comparisons),
        wrong=sum(len(one.wrong) for one in comparisons),
        needless=sum(len(one.needless) for one in comparisons),
        unchecked=sum(len(one.unchecked) for one in comparisons),
        model_rounds=max(results.rounds for _, results in found),
        study_rounds=max((fit["rounds"] for _, results in found for fit in results.fits), default=0),
        gaps={key: max(one.gaps.get(key, 0.0) for one in comparisons) for key in keys},
        seconds=seconds,
        peak_mib=peak_mib,
    )
