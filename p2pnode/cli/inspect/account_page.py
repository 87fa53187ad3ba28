"""Shows the account of the members in the report of a site or a testnet."""

from p2pnode.cli.inspect.markup import Html, html_table, joined, section, tag
from p2pnode.monitoring.members.words import standing_out, table_of
from p2pnode.outputs.account import AccountJson


def notice(account: AccountJson) -> Html:
    """Returns the line below the title that names the members which stand out, if any do."""
    lines = (f"{one['name']} stands out: {one['observation']}." for one in standing_out(account))
    return joined(*(tag("p", tag("a", line, href="#account"), class_="state late") for line in lines))


def figures(account: AccountJson) -> Html:
    """Returns the section with the members' figures. A result of an earlier release may have none."""
    shown = table_of(account)
    parts = [tag("p", note) for note in shown["notes"]]
    if shown["rows"]:
        parts[:0] = html_table("account", shown["head"], shown["rows"]), tag("p", shown["legend"], class_="note")
    return section("account", "How the members’ updates compare", *parts, id="account") if parts else Html()
