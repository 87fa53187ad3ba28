"""Shows the account of the members in a terminal."""

from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from p2pnode.monitoring.members.words import table_of
from p2pnode.outputs.account import AccountJson


def account_table(account: AccountJson) -> Group:
    """Returns the members' figures, if the node has any, and the notes on them."""
    shown = table_of(account)
    notes = [Text(note) for note in shown["notes"]]
    if not shown["rows"]:
        return Group(*notes)
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    name, *figures, traits = shown["head"]
    table.add_column(name, overflow="fold")
    for figure in figures:
        table.add_column(figure, justify="right", no_wrap=True)
    table.add_column(traits)
    for member, row in zip(account["members"], shown["rows"], strict=True):
        table.add_row(*map(Text, row), style="yellow" if member["stands_out"] else "")
    return Group("", table, Text(shown["legend"], "table.caption"), *notes, "")
