"""A site trains after an accident as if it had only missed those steps, and the search notices if it does not."""

import pytest

from p2pnode.loop.background import resumption
from p2pnode.loop.healing import Healer
from p2pnode.training.optimizers.timetable import Timetable
from tests.accidents.draws import Draw
from tests.accidents.networks import run
from tests.accidents.verdicts import COSTLY, RIGHT, SILENT, TOLD, UNTRUE, judge

pytestmark = pytest.mark.long

BAD_INPUT = Draw("script", "consensus", "NaN input", step=2, statistics="BatchNorm")
RESTART = Draw("script", "trimmed", "restart of one", scheduler="cosine")
RESUMED = Draw("script", "consensus", "restart of all", scheduler="warm-up", resume="checkpoint and global_step")
OVERFLOW = Draw("task", "trimmed", "squared gradient", scheduler="one-cycle")
ABSENCE = Draw("task, built-in SGD", "consensus", "absence", round=2, optimizer=None, statistics="personal")


@pytest.mark.parametrize(
    ("draw", "expected"),
    [(BAD_INPUT, TOLD), (RESTART, TOLD), (RESUMED, RIGHT), (OVERFLOW, RIGHT), (ABSENCE, RIGHT)],
    ids=["bad input", "restart", "resumed", "overflow", "absence"],
)
def test_site_trains_like_its_twin_or_is_told_what_differs(tmp_path, draw, expected):
    verdict = judge(run(draw, tmp_path))
    assert verdict.name == expected, verdict.reasons


def _tenfold(note):
    return lambda step, rate, *others: note(step, 10 * rate, *others)


@pytest.mark.parametrize(
    ("draw", "fault", "expected", "reason"),
    [
        (BAD_INPUT, (Healer, "heal", lambda *_, **__: None), COSTLY, "loses 7 rounds"),
        (OVERFLOW, (Timetable, "advance_to", lambda *_: None), SILENT, "has the rate"),
        (RESTART, (resumption, "_rate_differs", _tenfold(resumption._rate_differs)), UNTRUE, "learning rate"),
    ],
    ids=["no healing", "still schedule", "false figure"],
)
def test_search_finds_a_planted_fault(tmp_path, monkeypatch, draw, fault, expected, reason):
    monkeypatch.setattr(*fault)
    verdict = judge(run(draw, tmp_path))
    assert verdict.name == expected, verdict.reasons
    assert any(reason in each for each in verdict.reasons), verdict.reasons
