"""A sample of `scripts/soak scripts`, and faults that its judge must notice."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.oracle import runs
from tests.oracle.feedback import feeds_back
from tests.oracle.parts import Action, Event, Part, Schedule
from tests.oracle.script import Script
from tests.oracle.verdicts import judge

pytestmark = pytest.mark.long


REMEDY = "/home/user/train.py:40 computes with the common model. Remedy: give show_common=False"


def script_of(*actions):
    """Each action is (event, slot, step in ten)."""
    made = [Action("pass", (event,), Schedule(10, step), slot, 0) for event, slot, step in actions]
    return Script(0, 20, 4, (Part("part", actions=tuple(made)),))


def test_sample_of_scripts_trains_as_without_attach(in_memory, warm):
    words = [sys.executable, "-m", "tests.oracle", "--scripts=25", "--seed=0", "--no-shrink"]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("actions", "feeds"),
    [
        ([(Event.TOUCHES, "after_step", 3)], True),
        ([(Event.TOUCHES, "before_pass", 4)], True),
        ([(Event.TOUCHES, "before_pass", 3)], False),
        ([(Event.TOUCHES, "after_step", 4)], False),
        ([(Event.TRAINS, "after_step", 3), (Event.TOUCHES, "before_pass", 4)], False),
        ([(Event.SAVES, "after_step", 3)], False),
        ([(Event.SAVES, "after_step", 3), (Event.LOADS, "after_step", 7)], True),
        ([(Event.SAVES, "after_step", 5), (Event.LOADS, "after_step", 7)], False),
    ],
)
def test_look_feeds_back_only_until_the_next_training_pass(actions, feeds):
    assert feeds_back(script_of((Event.LOOKS, "after_step", 3), *actions)) == feeds


@pytest.mark.parametrize(
    ("event", "left", "overruled", "kind"),
    [
        (Event.FEEDS, {"messages": [REMEDY]}, 0.0, "told"),
        (Event.FEEDS, {"messages": [REMEDY.replace(":40", ", line 40")]}, 0.0, "told"),
        (Event.FEEDS, {"messages": [REMEDY]}, 0.001, "told, but show_common=False differs too"),
        (Event.FEEDS, {"messages": [REMEDY.replace(":40", "")]}, 0.0, "silent difference with feedback"),
        (Event.LOOKS, {"messages": [REMEDY]}, 0.0, "told difference without feedback"),
        (Event.LOOKS, {}, 0.0, "silent difference without feedback"),
        (Event.LOOKS, {"hooks": {"net: _forward_pre_hooks[0]"}}, 0.0, "hook left after the block"),
        (Event.LOOKS, {"replicas": 1}, 0.0, "replica alive after the block"),
    ],
)
def test_difference_passes_only_with_feedback_a_line_and_a_remedy_that_helps(monkeypatch, event, left, overruled, kind):
    def ending_at(value, **others):
        return runs.Run(weights={"weight": torch.tensor([value])}, **others)

    monkeypatch.setattr(runs, "plain", lambda _: ending_at(0.0))
    monkeypatch.setattr(runs, "rounded", lambda _: ending_at(0.0))
    monkeypatch.setattr(runs, "attached", lambda _, **given: ending_at(overruled) if given else ending_at(1.0, **left))
    assert judge(script_of((event, "after_step", 3))).kind == kind
