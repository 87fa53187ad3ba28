"""Compares the output that the manual quotes with real output. `test_quotations.py` lets no quotation escape."""

import re
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[1]

_NUMBER = re.compile(r"(?<![a-z])[-+<]?\d(?:[\d.]|,\d{3}\b)*(?:e[-+]\d+)?")

_CODE = {"sh", "python", "toml", "nginx"}


def form(text):
    """Returns a text without its numbers, and without the widths of its columns."""
    return re.sub(r"\s+|[━─]+", "", _NUMBER.sub("#", text))


def quotations(page):
    """Returns the output in each fenced block of a page that has any."""
    fences = (one for one in MarkdownIt().parse((ROOT / page).read_text(encoding="utf-8")) if one.type == "fence")
    blocks = (re.sub(r"(?m)^\$ (.*\\\n)*.*\n", "", one.content) for one in fences if one.info not in _CODE)
    return [block for block in blocks if block.strip("…\n")]


def quotation(page, words):
    """Returns the only quotation of the page that has these words."""
    (found,) = (block for block in quotations(page) if words in block)
    return found


def stale_lines(block, output, varying=None):
    """Returns the lines of a quotation that the output lacks, apart from their numbers. `…` stands for any text.

    Args:
        varying: a pattern of further words that depend on the run, such as the names of its sites.
    """
    if varying is not None:
        block, output = (re.sub(varying, "", text) for text in (block, output))
    printed = form(output)
    patterns = {line: ".*".join(map(re.escape, form(line).split("…"))) for line in block.splitlines()}
    return [line for line, pattern in patterns.items() if not re.search(pattern, printed)]


def assert_quoted(page, words, output, varying=None):
    stale = stale_lines(quotation(page, words), output, varying)
    assert not stale, "\n".join([f"{page} quotes:", *stale, "but the output is:", output])
