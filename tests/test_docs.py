"""Links in the pages work, their code parses, what it names exists, and the reference agrees with the code."""

import ast
import os
import re
import shlex
import subprocess
import tomllib
from collections import Counter
from contextlib import suppress
from functools import cache
from itertools import pairwise
from pathlib import Path
from textwrap import dedent
from typing import get_args

import pytest
import typer
from markdown_it import MarkdownIt

from benchmarks.app import app as measurements
from benchmarks.commands import register_commands
from p2pnode.cli import app
from p2pnode.config.settings import Settings
from scripts import reference
from tests.fuzz import guided

ROOT = Path(__file__).parents[1]
DOCS = sorted((ROOT / "docs").rglob("*.md"))
PAGES = [*sorted(ROOT.glob("*.md")), *DOCS]

EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]

MARKDOWN = MarkdownIt("commonmark").enable("table")

COMMAND = re.compile(r"(?:\S*/)?(?:p2pnode|scripts/(?P<script>\w+))")
"""One of the project's programs, with any path before it."""

BEFORE = re.compile(r"\$|do|then|sudo|nice|-n|\d+|[A-Z0-9_]+=.*")
"""Words that may precede it."""

SEPARATORS = re.compile(r"&&|&(?= |$)|[|;>()]")
"""Separate commands in one line."""

WITH_VALUE = {"-e", "--env", "-p", "--publish", "-u", "--user", "-v", "--volume", "-w", "--workdir", "--name"}
"""The options of `docker compose run` whose value is the next word."""

FOLDERS = (".ci", ".github", "benchmarks", "deploy", "docs", "examples", "p2pnode", "protocols", "scripts", "tests")

FILE = re.compile(rf"(?<![\w./-])(?:\./)?((?:{'|'.join(map(re.escape, FOLDERS))})/[\w./*@-]*|compose[\w.*]*\.yaml)")
"""A path from the root of the repository."""

DOMAIN = re.compile(r"p2pnode/[\w-]+/v\d+.*")
"""The prefix of something signed or hashed, which only looks like a path."""

PLACEHOLDER = re.compile(r"(?<![^/_])(?:[A-Z]+|[xy])(?![^/.])")
"""A part of a path that stands for any name."""

OTHER_OPTIONS = {"--build", "--build-arg", "--shm-size", "--user", "--volumes", "--hypothesis-seed"}
"""The options of Docker and pytest that a sentence may name alone."""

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


@cache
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


def spans(page):
    return [token.content for token in tokens(page) if token.type == "code_inline"]


def in_container(words):
    """The command line that Docker or Kubernetes runs, if it is p2pnode's. Other lines stay as they are."""
    if not words or words[0] not in ("docker", "podman", "kubectl"):
        return words
    verb = next((word for word in words if word in ("run", "exec")), None)
    if verb is None or any(word.startswith("--entrypoint") for word in words):
        return words
    left = words[words.index(verb) + 1 :]
    if (words[1], verb) == ("compose", "run"):  # p2pnode is the entry point, and gets the words after the service
        while left and left[0].startswith("-"):
            del left[: 2 if left[0] in WITH_VALUE else 1]
        return ["p2pnode", *left[1:]]
    starts = [index for index, word in enumerate(left) if word == "p2pnode"]  # the program, or the image of that name
    return left[starts[-1] :] if starts else words


def by_lan_script(words):
    """The command line that `scripts/lan` runs in the container. Other lines stay as they are."""
    if words[:1] != ["scripts/lan"] or not words[1:]:
        return words
    _, verb, *left = words
    assert f"scripts/lan {verb} " in (ROOT / "scripts/lan").read_text(), f"no such command: scripts/lan {verb}"
    if verb in ("invite", "status", "doctor", "export"):
        return ["p2pnode", verb, "/home/node", *left]
    if verb in ("members", "next") and left:
        return ["p2pnode", verb, left[0], "/home/node", *left[1:]]
    return {"join": ["p2pnode", verb, *left], "p2pnode": [verb, *left]}.get(verb, words)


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
            if (words := by_lan_script(in_container(words))) and COMMAND.fullmatch(words[0]):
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
    }


def found(words):
    """(command, its name, its arguments) of a command line. The command is None for other scripts."""
    script = COMMAND.fullmatch(words[0])["script"]
    name, *left = words
    name = "p2pnode" if script is None else f"scripts/{script}"
    assert script is None or (ROOT / name).exists(), f"no such script: {name}"
    if name == "scripts/soak" and left and not left[0].startswith("-"):  # it hands these to a tool in tests/
        assert f"[{left[0]}]=" in (ROOT / name).read_text(), f"no such command: {name} {left[0]}"
        return None, name, left
    command = programs().get(name)
    while hasattr(command, "commands") and left and not left[0].startswith("-"):
        name, *left = left
        assert name in command.commands, f"no such command: {name}"
        command = command.commands[name]
    return command, name, left


def options(command):
    names = {name for one in getattr(command, "params", ()) for name in (*one.opts, *one.secondary_opts)}
    return names | {"--help", "-h"}


@cache
def all_options():
    """The options of every command of ours, also of the examples and of the tools in tests/."""
    names = set(re.findall(r'\.add(?:_argument|option)\(\s*"(--[\w-]+)"', "".join(sources().values())))
    commands = list(programs().values())
    for command in commands:
        names |= options(command)
        commands += getattr(command, "commands", {}).values()
    return names


@cache
def sources():
    """The text of each file that may name a page. Those of earlier releases name the pages of their time."""
    files = [*ROOT.glob("*.yaml"), ROOT / "Dockerfile", ROOT / "files" / ".gitignore"]
    for folder in sorted(set(FOLDERS) - {"docs"}):
        for parent, folders, names in os.walk(ROOT / folder):
            folders[:] = set(folders) - {"__pycache__", "releases", "corpus"}
            files += (Path(parent, name) for name in names)
    return {file: file.read_text(errors="replace") for file in files if file.is_file()}


def check_target(target, file, anchor):
    assert file.exists(), f"{target}: the file does not exist"
    assert file.is_relative_to(ROOT), f"{target}: the file is outside the repository"
    assert not anchor or anchor in anchors(file), f"{target}: the page has no such heading, or has it twice"


def check_named_pages(source, text=None):
    for path, anchor in re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", text or source.read_text()):
        check_target(f"{source} names {path}#{anchor}".removesuffix("#"), ROOT / path, anchor)


def tables_in(kind):
    """The settings classes in a type, and in their fields."""
    if isinstance(kind, type) and issubclass(kind, Settings):
        return {kind}.union(*(tables_in(field.annotation) for field in kind.model_fields.values()))
    return set().union(*map(tables_in, get_args(kind)))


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


@pytest.mark.long
@of_each_page
def test_every_link_works(page):
    for target in links(page):
        path, _, anchor = target.partition("#")
        check_target(target, (page.parent / path).resolve() if path else page, anchor)


@pytest.mark.long
def test_every_page_that_the_source_names_exists():
    for source, text in sources().items():
        check_named_pages(source, text)


@pytest.mark.long
@of_each_page
def test_every_file_that_a_page_names_exists(page):
    paths = {path.rstrip(".") for text in (*blocks(page), *spans(page)) for path in FILE.findall(text)}
    files = sorted(path for path in paths if not DOMAIN.fullmatch(path))
    missing = [path for path in files if not any(ROOT.glob(PLACEHOLDER.sub("*", path)))]
    assert not missing, f"no such file: {missing}"


@pytest.mark.long
@of_each_page
def test_every_command_line_parses(page):
    for text in blocks(page):
        for words in command_lines(text):
            try:
                parse(words)
            except (Exception, SystemExit) as error:
                pytest.fail(f"{shlex.join(words)}: {error}")


@pytest.mark.long
@of_each_page
def test_every_option_in_a_sentence_exists(page):
    for text in spans(page):
        for words in command_lines(text):
            command, _, left = found(words)
            unknown = {word.partition("=")[0] for word in left if word.startswith("--")} - {"--", *options(command)}
            assert command is None or not unknown, f"{text}: no such option: {unknown}"


@pytest.mark.long
@of_each_page
def test_every_option_without_its_command_exists(page):
    named = {name for text in spans(page) if text.startswith("--") for name in re.findall(r"(?<!\S)--\w[\w-]*", text)}
    unknown = set(filter(str.islower, named)) - all_options() - OTHER_OPTIONS  # `--no-OPTION` stands for many
    assert not unknown, f"no such option: {sorted(unknown)}. Remedy: if it is another program's, name that before it"


@pytest.mark.long
@of_each_page
def test_every_extra_exists(page):
    lists = re.findall(r"(?<![\w.])(?:\.|p2pnode)\[([\w, -]+)\]", "\n".join([*blocks(page), *spans(page)]))
    unknown = {name.strip() for names in lists for name in names.split(",")} - set(EXTRAS)
    assert not unknown, f"no such extra: {sorted(unknown)}"


@pytest.mark.long
@of_each_page
def test_every_block_of_python_or_toml_parses(page):
    """A fragment of Python may be indented, return outside a function, end with a colon, and have `…` for a gap."""
    for token in tokens(page):
        try:
            if token.info == "python":
                ast.parse(re.sub(r"…|(?<=:)(?=\s*(#.*\s*)?\Z)", "...", dedent(token.content)))
            elif token.info == "toml":
                tomllib.loads(token.content)
        except (SyntaxError, tomllib.TOMLDecodeError) as error:
            pytest.fail(f"the block at line {token.map[0] + 1} does not parse: {error}")


@pytest.mark.long
@pytest.mark.parametrize(
    ("check", "text", "right", "wrong"),
    [
        (check_named_pages, "see docs/reference/{}.md.", "findings", "finding"),
        (check_named_pages, "see docs/reference/{}", "findings.md#errors", "findings.md#error"),
        (test_every_file_that_a_page_names_exists, "Run `./scripts/{}`.", "docs", "doc"),
        (test_every_file_that_a_page_names_exists, "    docker compose -f compose.{}.yaml up", "lan", "wan"),
        (test_every_command_line_parses, "    docker compose run --rm -e A=b node status . {}", "--json", "--jsn"),
        (test_every_command_line_parses, "    docker compose exec node p2pnode {} .", "status", "state"),
        (test_every_command_line_parses, "    scripts/lan export model.onnx {} onnx", "--format", "--form"),
        (test_every_command_line_parses, "    scripts/lan {}", "stop", "halt"),
        (test_every_command_line_parses, "    docker run --name p2pnode p2pnode {} .", "status", "state"),
        (test_every_command_line_parses, "    for i in 1; do kubectl exec a -- p2pnode {} .; done", "run", "ran"),
        (test_every_option_without_its_command_exists, "Add `--steps 3 {}`.", "--json", "--jsn"),
        (test_every_option_in_a_sentence_exists, "Run `scripts/soak {} --only lr`.", "pairs", "pair"),
        (test_every_extra_exists, 'Run `pip install ".[onnx,{}]"`.', "ray", "rays"),
        (test_every_block_of_python_or_toml_parses, "```python\n    return f(…{}\n```", ")", ""),
        (test_every_block_of_python_or_toml_parses, "```toml\nname = {}\n```", '"a"', "a"),
    ],
)
def test_a_planted_fault_is_found(check, text, right, wrong, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(text.format(right))
    check(page)
    page.write_text(text.format(wrong))
    with pytest.raises((AssertionError, pytest.fail.Exception), match=r"no such|No such|does not"):
        check(page)


@pytest.mark.long
def test_every_example_in_the_help_parses():
    examples = [command.help.partition("\n\nExample")[2] for command in reference.all_commands().values()]
    lines = [words for text in examples for words in command_lines(text)]
    assert len(lines) > 50
    for words in lines:
        parse(words)


def test_command_lines_are_found():
    assert sum(len(list(command_lines(text))) for page in PAGES for text in blocks(page)) > 50


@pytest.mark.long
@pytest.mark.parametrize("page", reference.PAGES, ids=lambda page: page.name)
def test_the_reference_agrees_with_the_code(page):
    assert page.read_text() == reference.PAGES[page](), "Remedy: scripts/docs reference"


SETTINGS = [table for _, tables in reference.FILES.values() for table in tables.values()]


@pytest.mark.parametrize("settings", SETTINGS, ids=lambda settings: settings.__name__)
def test_every_setting_is_documented_and_no_other(settings):
    assert list(reference.documented(settings)) == list(settings.model_fields)


@pytest.mark.parametrize("file", reference.FILES)
def test_the_reference_has_every_table_of_a_file(file):
    listed = set(reference.FILES[file][1].values())
    assert set().union(*map(tables_in, listed)) == listed, "Remedy: add it to FILES in scripts/reference.py"


def test_the_menu_has_every_page():
    menu = set(re.findall(r"- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    assert menu - {"changelog.md", "contributing.md"} == {str(page.relative_to(ROOT / "docs")) for page in DOCS}


@pytest.mark.long
def test_the_site_builds_without_warnings(tmp_path):
    mkdocs = ROOT / ".venv-docs" / "bin" / "mkdocs"
    if not mkdocs.exists():
        pytest.skip("mkdocs is not installed. Remedy: scripts/docs")
    command = [mkdocs, "build", "--strict", "--site-dir", tmp_path / "site"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
