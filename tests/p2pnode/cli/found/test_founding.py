"""A home from a backup learns from its peers that its budget lacks a run."""

import re
import shutil

import pytest

from tests.consortium import short_names

SCHEMA = """statistics = "schema"
[target]
name = "ill"
categories = ["no", "yes"]
[[columns]]
name = "age"
centre = 50.0
scale = 10.0
"""


@pytest.mark.parametrize("restored", ["a", "b"], ids=["proposer", "approver"])
def test_restored_home_is_told_of_the_private_run_that_it_forgot(sites, restored):
    (sites.folder / "schema.toml").write_text(SCHEMA, encoding="utf-8")
    options = "--schema=schema.toml", "--privacy=2", "--local-steps=2", "--local-batch=8"
    sites.found("ab", f"--relay={sites.open_relay()[1]}", *options, target=None)
    home, backup = sites.home(restored).path, sites.folder / "backup"
    shutil.copytree(home, backup)
    sites.certified_model("ab")
    shutil.rmtree(home)
    backup.rename(home)

    commands = sites.start("next", "propose", "a", "--privacy=4"), *sites.approve_next("b")
    assert len(short_names(*commands)) == 1
    told = [re.findall(r"budget of (\w) does not count.*\[privacy.forgotten\]", one.err) for one in commands]
    assert told == [[name] * (name == restored) for name in "ab"]
