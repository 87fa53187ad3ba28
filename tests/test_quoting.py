"""Each command that a message prints can be pasted into a shell, whatever the paths and the columns are called.

One test reads the source, so that a new remedy cannot forget `quoted`. The others run commands with hostile names.
"""

import ast
import random
import re
import shlex
from pathlib import Path

import pytest

from p2pnode.system.user_text import quoted, quoted_name
from tests.test_architecture import ROOT, sources
from tests.test_remedies import commands

pytestmark = pytest.mark.long

OWN_WORDS = {"--recipe", "--engine", "--model", "--codec", "--schedule", "--kept", "--env", "--signal"}
MEMBERS = {"--add", "--remove", "--renew", "--without"}
"""The values of these flags, and of those that take numbers, have no characters that a shell reads."""

QUOTED_BEFORE = {
    "cli/found/address_notes.py": {"option"},
    "cli/found/founding.py": {"way"},
    "cli/operate/script_runs.py": {"script.line"},
    "config/changes.py": {"option"},
    "node/runtime/worker.py": {"home"},
    "sitedata/picture_folders.py": {"folder"},
    "system/access.py": {"rights"},
}
"""These values are words of a shell already."""


def plain_flags():
    params = [one for command in commands().values() for one in command.params]
    numbers = (one for one in params if re.search(r"\b(int|float)\b", str(one.type_descriptor.annotation)))
    return OWN_WORDS | MEMBERS | {flag for one in numbers for flag in one.opts}


def unquoted(source, plain):
    """Yields each value of an f-string that stands in a command, or after a flag within a sentence, without quotes."""
    names = "|".join(name for name in commands() if name)
    in_command = re.compile(rf"\b(p2pnode ({names})|chmod|chown)\b((?!\. |, |; |: | or | and )[^`\n])*$")
    for node in ast.walk(ast.parse(source)):
        text = ""
        for part in node.values if isinstance(node, ast.JoinedStr) else ():
            if isinstance(part, ast.Constant):
                text += part.value
                continue
            flag = re.search(r"(?<=[ `])(--[a-z-]+)[ =]'?$", text)
            is_word = flag[1] not in plain if flag else in_command.search(text)
            if is_word and not part.format_spec and not re.match(r"quoted|shlex\.", ast.unparse(part.value)):
                yield part
            text += "{}"


def test_every_value_in_a_printed_command_is_quoted():
    plain = plain_flags()
    found = [
        f"{module}:{part.lineno}: {value}"
        for file in sources("p2pnode")
        for part in unquoted(file.read_bytes(), plain)
        if (value := ast.unparse(part.value))
        not in QUOTED_BEFORE.get(module := str(file.relative_to(ROOT / "p2pnode")), ())
    ]
    assert not found, "\n".join([*found, "Remedy: use `quoted` of p2pnode/system/user_text.py, or `:d` for a number"])
    planted = 'f"run `p2pnode doctor {a}`, {b}; add --ignore {c!r} --steps {d}, or p2pnode run {quoted(e)}"'
    assert [part.value.id for part in unquoted(planted, plain)] == ["a", "c"]


def hostile(seed):
    pieces = [" ", "'", ";", "$(id)", '"', "&", "$HOME", "*"]
    random.Random(seed).shuffle(pieces)
    return "a" + "x".join(pieces) + "z"


def assert_pasted(word, name):
    """Checks that a shell reads the start of `word` as this name. It would run what double quotes hold."""
    reader = shlex.shlex(word, posix=True, punctuation_chars=";&`")
    reader.whitespace_split = True
    assert reader.get_token().rstrip(".,") == name, word
    assert word.startswith("'"), word


@pytest.mark.parametrize("seed", range(20))
def test_quoted_words_are_read_as_they_were_meant(seed):
    name = hostile(seed)
    assert shlex.split(f"{quoted(name)} {quoted_name(name)} {quoted(Path('-a'))}") == [name, name, "./-a"]


@pytest.mark.parametrize("seed", range(2))
def test_commands_about_a_hostile_home_can_be_pasted(call, tmp_path, monkeypatch, seed):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "1000")
    assert call("init", "n", "--address=a=127.0.0.1:7000")[0] == 0
    home, file, other = (hostile(3 * seed + index) for index in range(3))
    Path("n/a").rename(home)
    for command, start, name in (
        (("status", home), "p2pnode run ", home),
        (("move", home, file), "", ""),
        (("run", home), "p2pnode unpack ", str(tmp_path / file)),
        (("unpack", file, other), "p2pnode doctor ", other),
    ):
        printed = "".join(call(*command)[1:])
        assert start in printed
        if start:
            assert_pasted(printed.partition(start)[2], name)


@pytest.mark.parametrize("seed", range(3))
def test_options_about_hostile_columns_can_be_pasted(call, tmp_path, monkeypatch, seed):
    monkeypatch.setenv("COLUMNS", "1000")
    chance, name = random.Random(seed), hostile(seed)
    rows = [f"{chance.gauss():.2f},{(ill := chance.randrange(2)) * 9 + chance.random():.2f},{ill}" for _ in range(200)]
    heading = name.replace('"', '""')
    (table := tmp_path / "a.csv").write_text("\n".join([f'x,"{heading}",ill', *rows]))
    printed = "".join(call("schema", table, "--target=ill")[1:])
    assert "--ignore " in printed
    for word in printed.split("--ignore ")[1:]:
        assert_pasted(word, name)
