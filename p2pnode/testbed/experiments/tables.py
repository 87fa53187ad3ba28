"""Prints the results of an experiment: its tables, the attacks that its searches found, and its failures."""

import shlex
from collections.abc import Iterator, Sequence

from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from p2pnode.testbed.experiments.grid import Experiment, shown
from p2pnode.testbed.experiments.measures import REACHED, measures
from p2pnode.testbed.experiments.summary import Row
from p2pnode.testbed.experiments.worst_attack import Score, WorstAttack

_LINE_CHARACTERS = 300
_LINES_MAX = 10
"""Limit of displayed errors. `--json` and the results have all."""

_SPACE = 2
"""The characters between two columns, and at both edges together."""

_LABEL_MAX = 24
"""A longer label is folded before the figures are moved to a further table."""

_Column = list[Text]
"""The heading, and then an entry for each row."""


def table(experiment: Experiment, rows: Sequence[Row], width: int = 80) -> Group:
    """Returns the results of each cell. The figures that do not fit into the width follow in a further table."""
    grid = [row for row in rows if row.cell.kind == "grid"]
    others = [row for row in rows if row.cell.kind != "grid"]
    keys = [_column(shown(key), [row.cell.choices[key] for row in grid]) for key in grid[0].cell.choices]
    labels = [f"{'reference: ' if row.cell.kind == 'reference' else ''}{row.cell.label}" for row in others]
    return Group(
        Text(f"{experiment.name}\n{experiment.setting}", style="italic"),
        *_tables(keys, grid, rows, width),
        *(_tables([_column("other cells", labels)], others, rows, width) if others else ()),
    )


def score_text(score: Score) -> str:
    if score.value is None:
        return "failed or diverged"
    value = f"accuracy {100 * score.value:.1f} %" if score.measure == "accuracy" else f"loss {score.value:.4g}"
    return value if score.reached is None else f"{value}, reached {100 * score.reached:.1f} %"


def worst_attacks(found: Sequence[WorstAttack]) -> list[str]:
    """Returns the lines that give each search's finalists, with the worst first."""
    lines = []
    for one in found:
        seeds, own = (", ".join(map(str, each)) for each in (one.seeds, one.search_seeds))
        lines.append(f"{one.cell}: the worst of {one.tried} attacks on the seeds {own}, measured again on {seeds}")
        lines += [f"  {score_text(score)}  --attack {shlex.quote(score.attack)}" for score in one.finalists]
        if one.failure is not None:
            lines.append(f"  A training of the search failed. {one.failure}")
    return lines


def problems(rows: Sequence[Row]) -> list[str]:
    """A line for each failed trial and each violated guarantee, up to a limit."""
    lines = []
    for row in rows:
        lines += [f"{row.cell.label}, seed {seed}: {error}" for seed, error in row.errors.items()]
        lines += [f"{row.cell.label}: {violation}" for violation in row.violations]
    more = len(lines) - _LINES_MAX
    shortened = [line.partition("\n")[0][:_LINE_CHARACTERS] for line in lines[:_LINES_MAX]]
    return shortened + ([f"and {more} more"] if more > 0 else [])


def _tables(labels: Sequence[_Column], rows: Sequence[Row], every: Sequence[Row], width: int) -> Iterator[Table]:
    """Yields the figures of these rows, in the units of `every` row. Each table repeats the labels and `REACHED`."""
    figures = {
        one: _column(one.column, ["–" if (spread := one.value(row)) is None else one.text(spread) for row in rows])
        for one in measures(every)
        if any(one.value(row) for row in rows)
    }
    reached = [figures.pop(REACHED)] if REACHED in figures else []
    remarks = [Text(), *map(_remark, rows)]
    room = width - sum(min(_width(one), _LABEL_MAX) for one in labels) - sum(map(_width, reached))
    parts = [[_column("seeds", [str(len(row.results)) for row in rows])]]
    for column in (*figures.values(), *([remarks] if any(remarks) else [])):
        if len(parts) + len(parts[-1]) > 2 and sum(map(_width, (*parts[-1], column))) > room:
            parts.append([])
        parts[-1].append(column)
    for part in parts:
        one = Table(box=box.SIMPLE_HEAD, padding=(0, 0, 0, 1), pad_edge=False)
        for heading, *_ in labels:
            one.add_column(heading, overflow="fold")
        for heading, *_ in (*part, *reached):
            one.add_column(heading, justify="right", no_wrap=True)
        for entries in zip(*(column[1:] for column in (*labels, *part, *reached)), strict=True):
            one.add_row(*entries)
        yield one


def _column(heading: str, entries: Sequence[str]) -> _Column:
    return [*map(Text, (heading, *entries))]


def _width(column: _Column) -> int:
    return max(text.cell_len for text in column) + _SPACE


def _remark(row: Row) -> Text:
    if row.errors:
        return Text(f"{len(row.errors)} failed", style="bold red")
    if row.violations:
        return Text("violation", style="yellow")
    return Text(f"backdoor {row.backdoor.text(100)} %" if row.backdoor else "")
