"""Formats the values that several tables show."""

import math
from collections.abc import Iterable, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from p2pnode.outputs.insight import LimitJson, UsedByPeersJson
from p2pnode.outputs.result import PrivacyJson


def pairs(title: str, rows: Mapping[str, str | Text]) -> Table:
    """A table of names and values."""
    table = Table(show_header=False, title=title, title_justify="left")
    for _ in ("name", "value"):
        table.add_column(overflow="fold")
    for name, value in rows.items():
        table.add_row(name, value)
    return table


def figures_table(head: Sequence[str], rows: Iterable[Sequence[str | Text]] = (), *, no_wrap: bool = False) -> Table:
    """A table without a frame, whose first column has names. With `no_wrap`, only these break on a narrow screen."""
    table = Table(box=None, pad_edge=False, collapse_padding=True)
    table.add_column(Text(head[0]), overflow="fold")
    for heading in head[1:]:
        table.add_column(Text(heading), justify="right", no_wrap=no_wrap, overflow="ellipsis" if no_wrap else "fold")
    for row in rows:
        table.add_row(*map(Text.assemble, row))
    return table


def few(words: Sequence[str], most: int = 2) -> str:
    """The first words, and the number of further ones."""
    return ", ".join([*words[:most], *([f"+{len(words) - most}"] if len(words) > most else [])])


def mib(value: int | None) -> str:
    return "–" if value is None else f"{value / 2**20:.1f}"


def backdoor_success(share: float) -> str:
    return f"succeeds on {share:.1%} of the samples with its trigger"


def exit_code(code: int | None) -> str:
    return "–" if code is None else f"signal {-code}" if code < 0 else str(code)


def privacy_spent(found: PrivacyJson | None) -> str:
    if found is None:
        return "none"
    return f"ε = {found['epsilon']:.3g} of {found['budget']:g}, δ = {found['delta']:g}"


def used_by_peers(used: UsedByPeersJson | None, form: str) -> Text:
    """How often the peers used a site."""
    if not used or used["counted"] is None:
        return Text("–")
    return Text(form.format(f"{used['counted']:.0%}"), "yellow" if used["problem"] else "")


def least_value(limit: LimitJson) -> str:
    """The value with its unit."""
    value = limit["value"]
    return "no bound" if value is None or value == math.inf else f"{value:.3g} {limit['unit']}".strip()
