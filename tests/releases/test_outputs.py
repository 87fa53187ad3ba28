"""Every key that a script could read in a release's JSON, routes, metrics and log is still there, with its type."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


HERE = Path(__file__).parent

CONTRADICTED = re.compile(r'(\.phases\.|\.seconds\.|phase=")(mix|observe|talk|wire)\b')
"""The first release's names of phases. Every release counts each moment once, so a phase cannot have two names."""


def keys_of(text):
    return {tuple(line.split("\t")) for line in text.splitlines()}


def lost(then, now):
    """The keys that are gone or have another type. `any` is JSON's null, which some values are by timing."""
    paths = {key[:2] for key in now}
    kept = {key for key in then if key in now or (*key[:2], "any") in now or (key[2] == "any" and key[:2] in paths)}
    return sorted(key for key in then - kept if not CONTRADICTED.search(key[1]))


def test_scripts_find_every_key_of_every_release(tmp_path, warm):
    survey = [sys.executable, HERE / "survey.py", tmp_path]
    now = keys_of(subprocess.run(survey, stdout=subprocess.PIPE, text=True, check=True).stdout)
    releases = sorted(HERE.glob("*.keys"))
    assert [file.stem for file in releases] == sorted(file.stem for file in HERE.glob("*.txt"))
    missing = [f"{file.stem}: {' '.join(key)}" for file in releases for key in lost(keys_of(file.read_text()), now)]
    assert not missing, "\n".join(missing)


def test_renamed_key_and_other_type_count_as_lost():
    then = keys_of("top\t.a\tstr\ntop\t.b\tnumber\ntop\t.c\tany\ntop\t.d\tany\ntop\t.e\tstr")
    now = keys_of("plan\t.a\tstr\ntop\t.b\tstr\ntop\t.c\tlist\ntop\t.e\tany")
    assert [path for _, path, _ in lost(then, now)] == [".a", ".b", ".d"]
