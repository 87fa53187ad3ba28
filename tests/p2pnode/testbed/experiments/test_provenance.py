from dataclasses import replace
from importlib.metadata import EntryPoint

import pytest

from p2pnode.testbed.experiments import provenance as module
from p2pnode.testbed.experiments.grid import key_of
from p2pnode.testbed.simulation.trial import Trial

TRIAL = Trial("digits", "trimmed", 7, 1, 1)


def key_in_a_new_run(trial):
    for cached in (module._code, module._data):
        cached.cache_clear()
    return key_of(trial)


@pytest.mark.parametrize("key", ["attack", "task", "rule"])
@pytest.mark.parametrize(
    ("file", "counts"),
    [("own.py", True), ("helper.py", True), ("package/deep/part.py", True), ("unrelated.py", False)],
)
def test_edited_code_runs_again(tmp_path, key, file, counts):
    (tmp_path / "package" / "deep").mkdir(parents=True)
    for name, text in {
        "own.py": "from helper import x",
        "helper.py": "import package.deep.part",
        "package/__init__.py": "",
        "package/deep/part.py": "",
        "unrelated.py": "",
    }.items():
        (tmp_path / name).write_text(text)
    name = f"{tmp_path}/own.py:mine"
    trial = replace(TRIAL, **{key: (name,) if key == "attack" else name})
    before = key_in_a_new_run(trial)
    assert key_in_a_new_run(trial) == before
    with (tmp_path / file).open("a") as edited:
        edited.write("\n# edited")
    assert key_of(trial) == before, "one experiment keeps its keys"
    assert (key_in_a_new_run(trial) != before) == counts


def test_code_with_other_line_ends_does_not_run_again(tmp_path):
    keys = set()
    for end in (b"\n", b"\r\n"):
        (tmp_path / "own.py").write_bytes(b"x = 1" + end)
        keys.add(key_in_a_new_run(replace(TRIAL, task=f"{tmp_path}/own.py:mine")))
    assert len(keys) == 1


def test_edited_part_of_the_files_package_runs_again(tmp_path):
    (tmp_path / "app" / "tasks").mkdir(parents=True)
    for name in ("app/__init__.py", "app/losses.py", "app/tasks/__init__.py", "app/tasks/own.py"):
        (tmp_path / name).touch()
    trial = replace(TRIAL, task=f"{tmp_path}/app/tasks/own.py:mine")
    before = key_in_a_new_run(trial)
    (tmp_path / "app/losses.py").write_text("# edited")
    assert key_in_a_new_run(trial) != before


def test_other_data_and_other_versions_run_again_but_moved_data_do_not(tmp_path, monkeypatch):
    keys = []
    for folder, content in (("a", b"1"), ("b", b"1"), ("c", b"2"), ("d", b"")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "images").write_bytes(content)
        keys.append(key_in_a_new_run(replace(TRIAL, data_dir=tmp_path / folder)))
    assert keys[0] == keys[1]
    assert len(set(keys)) == 3
    before = key_in_a_new_run(TRIAL)
    monkeypatch.setattr(module, "__version__", "99.0")
    assert key_in_a_new_run(TRIAL) != before


def test_edited_plug_in_rule_runs_again(tmp_path, monkeypatch):
    (tmp_path / "middle_of_mine").mkdir()
    kernel = tmp_path / "middle_of_mine" / "__init__.py"
    kernel.write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    point = EntryPoint("middle", "middle_of_mine:rule", "p2pnode.rules")
    monkeypatch.setattr(module, "discover", lambda group: {"middle": point} if group == point.group else {})
    keys = {rule: key_in_a_new_run(replace(TRIAL, rule=rule)) for rule in ("middle", "median")}
    kernel.write_text("# edited")
    assert [key_in_a_new_run(replace(TRIAL, rule=rule)) == key for rule, key in keys.items()] == [False, True]


def test_trial_runs_again_under_another_default_rule(monkeypatch):
    before = key_in_a_new_run(TRIAL)
    with monkeypatch.context() as patched:
        patched.setitem(module.RECIPES, "trimmed", replace(module.RECIPES["trimmed"], rule="median"))
        changed = key_in_a_new_run(TRIAL)
    assert key_in_a_new_run(TRIAL) == before != changed


def test_trial_runs_again_under_another_revision(monkeypatch):
    before = key_of(TRIAL)
    monkeypatch.setattr(module, "REVISION", module.REVISION + 1)
    assert key_of(TRIAL) != before
