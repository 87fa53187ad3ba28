import subprocess
import sys

import pytest

from p2pnode.system import start_directory
from p2pnode.system.start_directory import located
from tests.own_code import CODE, modules_as_before  # noqa: F401


def test_present_directory_comes_first_unless_the_path_is_inherited(tmp_path, monkeypatch):
    start, now = tmp_path / "start", tmp_path / "now"
    for folder in (start / "both", start / "old", now / "both", now / "new"):
        folder.mkdir(parents=True)
    monkeypatch.setattr(start_directory, "_START", start)
    monkeypatch.setattr(start_directory, "_INHERITED", {"OWN": "both", "OTHER": "new"})
    monkeypatch.chdir(now)
    assert [located(name).parent for name in ("both", "old", "new", "none")] == [now, start, now, now]
    assert [located(*given).parent for given in (("both", "OWN"), ("both", "OTHER"), ("new", "OTHER"))] == [
        start,
        now,
        now,
    ]


def test_script_may_change_its_directory_before_it_imports_p2pnode(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "a-home").mkdir()
    code = "import os; os.chdir('/'); from p2pnode.system.start_directory import located; print(located('a-home'))"
    (tmp_path / "code/train.py").write_text(code)
    shown = subprocess.check_output([sys.executable, "code/train.py"], cwd=tmp_path, text=True)
    assert shown.strip() == str(tmp_path.resolve() / "a-home")


@pytest.mark.usefixtures("modules_as_before")
def test_task_that_changes_the_directory_does_not_move_the_network(call, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(start_directory, "_START", tmp_path)
    (tmp_path / "outputs").mkdir()
    (tmp_path / "wanders.py").write_text(f"{CODE}\nimport os; os.chdir('outputs')")
    assert call("init", "net", "--address", "a=127.0.0.1:7000", "--task", "wanders.py:task")[0] == 0
    assert f"{tmp_path.resolve()}/wanders.py:task" in (tmp_path / "net/a/node.toml").read_text()
