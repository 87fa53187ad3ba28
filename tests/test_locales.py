"""No file's bytes depend on the locale, and no output fails in any."""

import ast
import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnode.system.user_text import prepare_streams

ROOT = Path(__file__).parents[1]

TABLE = "größe,kind\n" + "".join(f"{row % 7 + row / 10},{('Adélie', '帝企鹅')[row % 2]}\n" for row in range(60))
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

OPEN_NO_TEXT = ("os.open", "_OPENER.open", "archive.open", "self._archive.open", "reader.archive.open", "super().open")


def follows_the_locale(call):
    """Whether this call reads or writes text without naming its encoding."""
    name, keywords = getattr(call.func, "attr", getattr(call.func, "id", "")), {each.arg for each in call.keywords}
    if "encoding" in keywords:
        return False
    if name in ("open", "fdopen"):
        given = (part for each in (*call.args, *call.keywords) for part in ast.walk(each))
        modes = [each.value for each in given if isinstance(each, ast.Constant) and isinstance(each.value, str)]
        binary = any("b" in mode and set(mode) <= set("rwaxb+") for mode in modes)
        return not binary and ast.unparse(call.func) not in OPEN_NO_TEXT
    if name in ("read_text", "write_text"):  # with arguments, `read_text` is that of `user_files`
        return name == "write_text" or not call.args
    if name in ("run", "Popen", "check_output"):
        return bool(keywords & {"text", "universal_newlines", "errors"})
    return name in ("TextIOWrapper", "FileHandler", "loadtxt", "savetxt", "setlocale", "getpreferredencoding")


def calls_that_follow_the_locale(source):
    return [
        node.lineno for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call) and follows_the_locale(node)
    ]


@pytest.mark.long
def test_source_names_the_encoding_of_all_text():
    sample = "p.open('rb')\np.open('w')\nopen('b.txt')\np.read_text()\nrun(c, text=True)\np.read_text(encoding='ascii')"
    assert calls_that_follow_the_locale(sample) == [2, 3, 4, 5]
    files = (ROOT / "p2pnode").rglob("*.py")
    assert [f"{file}:{line}" for file in files for line in calls_that_follow_the_locale(file.read_bytes())] == []


@pytest.mark.long
def test_schema_has_the_same_bytes_in_an_ascii_locale(tmp_path, call):
    (table := tmp_path / "a.csv").write_text(TABLE, encoding="utf-8")
    code, expected, _ = call(*(words := ("schema", table, "--target", "kind")))
    assert (code, '"Adélie", "帝企鹅"' in expected) == (0, True)
    assert (
        subprocess.check_output([sys.executable, "-m", "p2pnode", *words], env=os.environ | ASCII) == expected.encode()
    )


@pytest.mark.parametrize(
    ("encoding", "terminal", "written"),
    [
        ("ascii", False, "é帝\\udcff".encode()),
        ("latin-1", False, "é帝\\udcff".encode()),
        ("ascii", True, b"\\xe9\\u5e1d\\udcff"),
        ("latin-1", True, b"\xe9\\u5e1d\\udcff"),
    ],
)
def test_files_get_utf8_and_terminals_what_they_can_show(monkeypatch, encoding, terminal, written):
    class Device(io.BytesIO):
        def isatty(self):
            return terminal

    for name in ("stdout", "stderr"):
        monkeypatch.setattr(sys, name, io.TextIOWrapper(Device(), encoding, write_through=True))
    prepare_streams()
    for stream in (sys.stdout, sys.stderr):
        stream.write("é帝\udcff")
        assert stream.buffer.getvalue() == written


def test_path_that_the_locale_cannot_spell_gets_a_remedy(call, monkeypatch):
    monkeypatch.setattr("p2pnode.network.relay.service.load_url", lambda folder: str(folder).encode("latin-1"))
    code, _, error = call("relay", "帝")
    assert (code, "'latin-1' codec" in error, "PYTHONUTF8=1" in error) == (1, True, True)
