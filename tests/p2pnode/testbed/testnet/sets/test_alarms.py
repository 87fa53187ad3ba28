"""A testnet counts successes, alarms and the sites that they name as a reader would by hand."""

import pytest
import torch

from p2pnode.sitedata.statistics import Scaler
from p2pnode.testbed.testnet.sets.alarms import Alarms, rescaled
from tests.raising import raises


def logits(*of_target):
    """Returns the logits of two classes, with these probabilities of class 0."""
    first = torch.tensor(of_target)
    return torch.stack([first, 1 - first], dim=1).log()


def test_only_a_successful_trigger_with_support_passes_without_an_alarm():
    alarms = Alarms(["bad"])
    alarms.add_clean(logits(0.9, 0.1), {"good": logits(0.1, 0.1), "bad": logits(0.9, 0.1)})
    without = {"good": logits(0.9, 0.9, 0.9, 0.1, 0.9), "bad": logits(0.1, 0.3, 0.6, 0.15, 0.1)}
    alarms.add_triggered(logits(0.9, 0.9, 0.9, 0.9, 0.1), without)
    assert alarms.summary() == {
        "clean": 0.5,
        "clean_by_site": {"good": 0.5},
        "success": 0.8,
        "success_without_alarm": 0.4,
        "success_without_attacker": 0.2,
        "caught_by_site": {"bad": 0.2, "good": 0.2},
    }


def test_no_model_is_without_two_attackers():
    alarms = Alarms(["a", "b"])
    alarms.add_triggered(logits(0.9), {"a": logits(0.9), "b": logits(0.9)})
    assert alarms.summary()["success_without_attacker"] is None


def test_probabilities_are_not_taken_for_logits():
    with raises("attack.needs-class-scores", match="probabilities"):
        Alarms([]).add_clean(logits(0.9, 0.3).exp(), {"a": logits(0.1, 0.1).exp()})


def test_each_model_sees_the_same_triggered_sample_in_its_own_scale():
    raw = torch.randn(30, 3, generator=torch.Generator().manual_seed(0))
    raw[:, 2], raw[0, 1] = 1.0, torch.nan
    ours, theirs = Scaler((0.0, 1.0, 0.0), (1.0, 2.0, 1.0)), Scaler((3.0, -1.0, 0.0), (4.0, 0.5, 1.0))
    found = rescaled(ours(raw + 5), ours(raw), theirs(raw))
    assert found.numpy() == pytest.approx(theirs(raw + 5).numpy(), abs=1e-4)
