"""Each output that the manual quotes is compared with a real one by some test, or is listed here with the reason."""

import re

from tests.e2e import test_second_year, test_tutorials
from tests.quotations import ROOT, quotation, quotations, stale_lines
from tests.test_docs import PAGES

FOLLOWED = {ROOT / page for page in ("README.md", *test_tutorials.PAGES, test_second_year.PAGE)}
"""A test types all commands of these pages."""

NO_OUTPUT = (
    "docs/reference/python.md",
    *(f"docs/specification/{name}.md" for name in ("proofs", "wire", "updates", "rotation")),
)
"""Their blocks are signatures, source, bytes and formulas, which have tests of their own."""

NOT_COMPARED = {
    ("docs/attack/experiments.md", "honest nodes"): "the example on the page prints it, after two testnets",
    ("docs/protect/privacy.md", "has stored"): "an example prints it, after two testnets",
    ("docs/train/gpus.md", "held-out loss"): "the example downloads a pretrained model of 538 MB",
}

_COMPARISON = re.compile(r'assert_quoted\(\s*"([^"]+)",\s*"([^"]+)"')


def test_every_quotation_is_compared_or_has_a_reason():
    sources = (file.read_text(encoding="utf-8") for file in (ROOT / "tests").rglob("test_*.py"))
    compared = {found for source in sources for found in _COMPARISON.findall(source)}
    assert compared.isdisjoint(NOT_COMPARED)
    known = {(ROOT / page, quotation(page, words)) for page, words in (*compared, *NOT_COMPARED)}
    for page in FOLLOWED:
        shown = {"…", *(line for _, lines in test_tutorials.commands(page) for line in lines)}
        known |= {(page, block) for block in quotations(page) if shown.issuperset(block.splitlines())}
    pages = set(PAGES) - {ROOT / page for page in NO_OUTPUT}
    escaped = [f"{page}:\n{block}" for page in pages for block in quotations(page) if (page, block) not in known]
    assert not escaped, "\n".join([*escaped, "Remedy: call assert_quoted in a test that has such an output"])


def test_other_words_are_stale_but_not_other_numbers_or_widths():
    block = "sent  1,200 rows to … and b\n…\nafter 40 steps"
    assert stale_lines(block, "sent 7 rows\nto c, d and b\nafter 6 rounds") == ["after 40 steps"]
