"""Builds the HTML of reports. Names and warnings may come from peers, so all text is escaped unless it is `Html`."""

from collections.abc import Iterable, Sequence
from html import escape


class Html(str):
    """Markup in which all text is escaped."""

    __slots__ = ()


def joined(*parts: str) -> Html:
    return Html("".join(part if isinstance(part, Html) else escape(part) for part in parts))


def tag(name: str, /, *parts: str, **attributes: str) -> Html:
    """An element. `aria_label` stands for `aria-label`, and `class_` for `class`."""
    stated = "".join(f' {key.rstrip("_").replace("_", "-")}="{escape(value)}"' for key, value in attributes.items())
    return Html(f"<{name}{stated}>{joined(*parts)}</{name}>")


def with_code(text: str) -> Html:
    """Returns a message of the terminal, with each command between backticks as code."""
    return joined(*(tag("code", part) if place % 2 else part for place, part in enumerate(text.split("`"))))


def gap(words: str) -> Html:
    """Returns the words that say why a figure is missing."""
    return tag("span", words, class_="gap")


def sentence(text: str) -> str:
    """Returns a message of the terminal with a capital letter and a full stop. It must not begin with a name."""
    return text[:1].upper() + text[1:].removesuffix(".") + "."


def section(name: str, heading: str, /, *parts: str, **attributes: str) -> Html:
    title = tag("h2", heading, id=f"{name}-heading")
    return joined(tag("section", title, *parts, aria_labelledby=f"{name}-heading", **attributes), "\n")


def html_table(of: str, head: Sequence[str], rows: Iterable[Sequence[str]], cells: str = "", **attributes: str) -> Html:
    """A table of the section `of`. Each row starts with its heading. `cells` is the class of all further columns."""
    top = tag("tr", *(tag("th", text, scope="col", class_=cells) for text in head))
    lines = (
        tag("tr", tag("th", first, scope="row"), *(tag("td", text, class_=cells) for text in rest))
        for first, *rest in rows
    )
    table = tag("table", tag("thead", top), tag("tbody", *lines), **attributes)
    return tag("div", table, class_="scroll", tabindex="0", role="region", aria_labelledby=f"{of}-heading")
