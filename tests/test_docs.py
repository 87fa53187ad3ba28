"""Links in the pages work, their commands parse, and the reference agrees with the code."""

import re
import shlex
import subprocess
from collections import Counter
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path

import pytest
import typer
from markdown_it import MarkdownIt

from benchmarks.app import app as measurements
from benchmarks.commands import register_commands
from p2pnode.cli import app
from p2pnode.testbed.testnet import soak
from scripts import reference
from tests.fuzz import guided

ROOT = Path(__file__).parents[1]
DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", *DOCS]

MARKDOWN = MarkdownIt("commonmark").enable("table")

COMMAND = re.compile(r"(?:\S*/)?(?:p2pnode|scripts/(?P<script>\w+))")
"""One of the project's programs, with any path before it."""

BEFORE = re.compile(r"\$|sudo|nice|-n|\d+|[A-Z0-9_]+=.*")
"""Words that may precede it."""

SEPARATORS = re.compile(r"&&|&(?= |$)|[|;>()]")
"""Separate commands in one line."""

of_each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


parsed = cache(MARKDOWN.parse)


def tokens(page):
    for token in parsed(page.read_text()):
        yield token
        yield from token.children or ()


def links(page):
    """The targets of links and images inside the repository."""
    for token in tokens(page):
        target = token.attrs.get("href", token.attrs.get("src"))
        if target is not None and not re.match(r"[a-z]+:", target):
            yield target


def anchors(page):
    """The anchors of unique headings. GitHub and the site number repeated headings differently."""
    headings = [
        "".join(child.content for child in body.children)
        for head, body in pairwise(parsed(page.read_text()))
        if head.type == "heading_open"
    ]
    slugs = Counter(re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-") for heading in headings)
    return {slug for slug, count in slugs.items() if count == 1}


def blocks(page):
    return [token.content for token in tokens(page) if token.type in ("fence", "code_block")]


def command_lines(text):
    """The words of each command line, from one of the project's programs on."""
    for line in text.replace("\\\n", " ").splitlines():
        for part in SEPARATORS.split(line):
            try:
                words = shlex.split(part, comments=True)
            except ValueError:  # an open quotation mark, in the output of a program
                continue
            while words and BEFORE.fullmatch(words[0]):
                del words[0]
            if words and COMMAND.fullmatch(words[0]):
                yield words


@cache
def programs():
    """Program → its typer command."""
    register_commands()
    main = typer.main.get_command(app)
    return {
        "p2pnode": main,
        "scripts/testnet": main.commands["testnet"],
        "scripts/bench": typer.main.get_command(measurements),
        "scripts/soak": typer.main.get_command(soak.app),
    }


def found(words):
    """(command, its name, its arguments) of a command line. The command is None for other scripts."""
    script = COMMAND.fullmatch(words[0])["script"]
    name, *left = words
    name = "p2pnode" if script is None else f"scripts/{script}"
    assert script is None or (ROOT / name).exists(), f"no such script: {name}"
    command = programs().get(name)
    while hasattr(command, "commands") and left and not left[0].startswith("-"):
        name, *left = left
        assert name in command.commands, f"no such command: {name}"
        command = command.commands[name]
    return command, name, left


def options(command):
    return {option for one in getattr(command, "params", ()) for option in one.opts} | {"--help", "-h"}


def parse(words):
    """Parse a command line as its program does, without running it. Raises what the program would raise."""
    command, name, left = found(words)
    if hasattr(command, "commands"):  # its own options act as soon as they are parsed
        assert set(left) <= options(command), f"no such option: {left}"
    elif command is not None:
        with suppress(typer.Exit):  # of --help
            command.make_context(name, left)
    elif name == "scripts/fuzz":
        guided.arguments().parse_args(left)


@of_each_page
def test_every_link_works(page):
    for target in links(page):
        path, _, anchor = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        assert file.exists(), f"{target}: the file does not exist"
        assert file.is_relative_to(ROOT), f"{target}: the file is outside the repository"
        assert not anchor or anchor in anchors(file), f"{target}: the page has no such heading, or has it twice"


@of_each_page
def test_every_command_line_parses(page):
    for text in blocks(page):
        for words in command_lines(text):
            try:
                parse(words)
            except (Exception, SystemExit) as error:
                pytest.fail(f"{shlex.join(words)}: {error}")


@of_each_page
def test_every_option_in_a_sentence_exists(page):
    for token in tokens(page):
        for words in command_lines(token.content) if token.type == "code_inline" else ():
            command, _, left = found(words)
            unknown = {word.partition("=")[0] for word in left if word.startswith("--")} - {"--", *options(command)}
            assert command is None or not unknown, f"{token.content}: no such option: {unknown}"


def test_every_example_in_the_help_parses():
    examples = [command.help.partition("\n\nExample")[2] for command in reference.all_commands().values()]
    lines = [words for text in examples for words in command_lines(text)]
    assert len(lines) > 50
    for words in lines:
        parse(words)


def test_command_lines_are_found():
    assert sum(len(list(command_lines(text))) for page in PAGES for text in blocks(page)) > 50


@pytest.mark.parametrize("page", reference.PAGES, ids=lambda page: page.name)
def test_the_reference_agrees_with_the_code(page):
    assert page.read_text() == reference.PAGES[page](), "Remedy: scripts/docs reference"


SETTINGS = [table for _, tables in reference.FILES.values() for table in tables.values()]


@pytest.mark.parametrize("settings", SETTINGS, ids=lambda settings: settings.__name__)
def test_every_setting_is_documented_and_no_other(settings):
    assert list(reference.documented(settings)) == list(settings.model_fields)


def test_the_menu_has_every_page():
    menu = set(re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    assert menu - {"changelog.md", "contributing.md"} == {str(page.relative_to(ROOT / "docs")) for page in DOCS}


def test_the_site_builds_without_warnings(tmp_path):
    mkdocs = ROOT / ".venv-docs" / "bin" / "mkdocs"
    if not mkdocs.exists():
        pytest.skip("mkdocs is not installed. Remedy: scripts/docs")
    command = [mkdocs, "build", "--strict", "--site-dir", tmp_path / "site"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
