import subprocess
import sys

from p2pnode.system import start_directory
from p2pnode.system.start_directory import located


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
