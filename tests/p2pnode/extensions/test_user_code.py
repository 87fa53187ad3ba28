import importlib
import random
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import p2pnode
from p2pnode.errors import UserCodeError
from p2pnode.extensions.user_code import (
    absolute_reference,
    describe_error,
    import_object,
    is_code_reference,
    user_code_errors,
)
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("modules_as_before")]


def test_file_runs_once_and_can_import_its_neighbours(tmp_path):
    (tmp_path / "neighbour_of_mine.py").write_text("runs = []\n")
    mine = tmp_path / "mine.py"
    mine.write_text("from neighbour_of_mine import runs\nruns.append(__name__)\nmain = __name__ == '__main__'\n")
    assert import_object(f"{mine}:runs") == ["mine"]
    assert import_object(f"{mine}:main") is False
    assert import_object(f"{tmp_path}/./mine.py:runs") == ["mine"]


@pytest.mark.parametrize("loaded", [True, False])
def test_file_imports_its_neighbour_and_the_program_keeps_its_own_module_of_that_name(tmp_path, monkeypatch, loaded):
    """`test` and `queue` are modules of Python, and `yaml` may be installed."""
    monkeypatch.delitem(sys.modules, "queue", raising=False)
    before = importlib.import_module("queue") if loaded else None
    (tmp_path / "queue.py").write_text("mine = 'queue'\n")
    (tmp_path / "test").mkdir()
    (tmp_path / "test" / "__init__.py").write_text("from test.part import mine\n")
    (tmp_path / "test" / "part.py").write_text("mine = 'test'\n")
    (tmp_path / "own.py").write_text("import queue, test\nfound = queue.mine, test.mine\n")
    assert import_object(f"{tmp_path / 'own.py'}:found") == ("queue", "test")
    assert sys.path[0] != str(tmp_path)
    if loaded:
        assert sys.modules["queue"] is before


def test_file_may_have_the_name_of_a_module_and_import_that(tmp_path):
    (tmp_path / "random.py").write_text("import random\nmine = random.Random(0).random() < 1\n")
    assert import_object(f"{tmp_path / 'random.py'}:mine")
    assert sys.modules["random"] is random


def test_module_reference_needs_no_file():
    assert import_object("collections.abc:Mapping").__name__ == "Mapping"


@pytest.mark.parametrize(
    ("text", "code", "named"),
    [
        ("nowhere/at_all.py:x", "user-code.import-failed", "nowhere/at_all.py .*FileNotFoundError"),
        ("no_such_module_here:x", "user-code.import-failed", "no_such_module_here .*ModuleNotFoundError"),
        ("collections:nothing", "user-code.name-not-found", "collections .*nothing"),
        ("collections:", "user-code.invalid-reference", "FILE.py:NAME.*MODULE:NAME"),
        (":name", "user-code.invalid-reference", None),
        ("a.py:b()", "user-code.invalid-reference", None),
    ],
)
def test_invalid_reference_is_rejected(text, code, named):
    with raises(code, match=named):
        import_object(text)


def test_failing_file_is_reported_and_not_kept(tmp_path):
    (tmp_path / "broken_of_mine.py").write_text("1 / 0\n")
    with raises("user-code.import-failed", match="broken_of_mine.py .*ZeroDivisionError"):
        import_object(f"{tmp_path / 'broken_of_mine.py'}:x")
    assert "broken_of_mine" not in sys.modules


@pytest.mark.parametrize("error", ["SystemExit(0)", "StopIteration(0)", "GeneratorExit(0)"])
def test_file_that_ends_the_program_is_reported_as_an_error(tmp_path, error):
    (tmp_path / "ends.py").write_text(f"\nraise {error}\n")
    name = error.partition("(")[0]
    with raises("user-code.import-failed", match=rf"ends.py .*{name}: 0.*ends.py, line 2\b"):
        import_object(f"{tmp_path / 'ends.py'}:x")


class NeedsTwo(Exception):
    """Cannot be made again from its arguments, as the parent of a worker process does."""

    def __init__(self, one, two):
        super().__init__(one)


@pytest.mark.parametrize(("other_process", "arrives"), [(False, NeedsTwo), (True, UserCodeError)])
def test_exception_that_another_process_cannot_make_again_arrives_as_text(other_process, arrives):
    with pytest.raises(arrives, match="one"), user_code_errors(other_process=other_process):
        raise NeedsTwo("one", "two")


def test_absolute_reference_is_valid_in_any_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert absolute_reference("sub/mine.py:x") == f"{tmp_path}/sub/mine.py:x"
    assert absolute_reference("package.module:x") == "package.module:x"
    assert is_code_reference("mine.py:x")
    assert not is_code_reference("digits")


def test_described_line_is_the_users_own_and_not_that_of_a_library():
    with pytest.raises(RuntimeError) as raised:
        torch.nn.Linear(2, 1)(torch.ones(3))
    raised.value.add_note("Remedy: this")
    line = raised.tb.tb_lineno
    assert describe_error(raised.value).endswith(f" (1x3 and 2x1), raised in {__file__}, line {line}. Remedy: this")


def test_file_of_a_package_imports_the_package(tmp_path):
    app = tmp_path / "app_of_mine"
    app.mkdir()
    (app / "__init__.py").touch()
    (app / "model.py").write_text("class Net: ...\n")
    (app / "task.py").write_text("from app_of_mine.model import Net\nfrom . import model\nsame = model.Net is Net\n")
    assert import_object(f"{app / 'task.py'}:same")


def test_file_that_parses_its_command_line_gets_its_defaults(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["p2pnode", "testnet", "--nodes", "3"])
    (tmp_path / "parses.py").write_text(
        "import argparse\nparser = argparse.ArgumentParser()\nparser.add_argument('--lr', type=float, default=0.5)\n"
        "lr = parser.parse_args().lr\n"
    )
    assert import_object(f"{tmp_path / 'parses.py'}:lr") == 0.5
    assert sys.argv == ["p2pnode", "testnet", "--nodes", "3"]


def test_file_above_the_limit_is_refused_unread(tmp_path):
    with (tmp_path / "huge.py").open("wb") as file:
        file.truncate(2**24 + 1)
    with raises("file.too-large", match="16,777,216 bytes"):
        import_object(f"{file.name}:task")


def test_command_flushes_a_file_that_a_class_of_the_user_holds(tmp_path):
    notes = tmp_path / "notes.txt"
    (tmp_path / "noting.py").write_text(f"class Net:\n    log = open({str(notes)!r}, 'w')\n    log.write('loaded')\n")
    command = (
        "import p2pnode.cli, p2pnode.__main__; from p2pnode.extensions.user_code import import_object; "
        f"p2pnode.cli.run = lambda _: import_object({f'{tmp_path}/noting.py:Net'!r}); p2pnode.__main__.main()"
    )
    subprocess.run([sys.executable, "-E", "-c", command], check=True, cwd=Path(p2pnode.__file__).parents[1])
    assert notes.read_text() == "loaded"
