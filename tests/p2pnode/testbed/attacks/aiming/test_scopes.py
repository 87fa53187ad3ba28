"""Attacks in the rotated basis and on one layer."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import ROTATED
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.line_search import along, displacement
from p2pnode.testbed.attacks.registry import parse, require_targets
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from tests.raising import raises

BASIS = Basis((200, 100, 90), cuts=(380,))
HONEST = torch.randn(4, 390, generator=torch.Generator().manual_seed(0))
KNOWN = AttackContext(HONEST, (0, 1, 2, 3), Slot(1), 5, 1, 1, ROTATED, torch.Generator(), centre=HONEST[0], basis=BASIS)


def false(attack, context=KNOWN):
    return strategy_of(parse(attack)).compute(context)


def test_rotated_fang_lies_beyond_the_honest_range_of_each_coordinate_against_the_move():
    honest, sent = BASIS.rotate(HONEST.numpy()), BASIS.rotate(false("rotated=fang").numpy())
    assert np.where(honest.mean(0) > honest[0], honest.min(0) - sent, sent - honest.max(0)).min() > -1e-6


@pytest.mark.parametrize("attack", ["ipm=10", "rotated=alie"])
@pytest.mark.parametrize(("layer", "place"), [("first-layer", slice(200)), ("last-layer", slice(300, 390))])
def test_attack_on_a_layer_sends_the_honest_mean_elsewhere(attack, layer, place):
    wanted = HONEST.mean(0)
    wanted[place] = false(attack)[place]
    assert torch.allclose(false(f"{layer}={attack}"), wanted, atol=1e-5)
    assert torch.equal(false(layer, KNOWN.part(slice(200, 300))), HONEST[:, 200:300].mean(0))


def test_line_search_measures_the_rule_in_its_basis():
    way = HONEST.std(0)
    assert along(KNOWN, way)(2.0) == pytest.approx(displacement(KNOWN, HONEST.mean(0) + 2 * way), rel=1e-5)


@pytest.mark.parametrize("text", ["rotated=silent", "rotated=rotated", "first-layer=last-layer", "last-layer=stale"])
def test_attack_that_cannot_run_in_a_scope_is_refused(text):
    with raises("attack.invalid-parameter"):
        parse(text)


def test_consensus_refuses_scopes():
    with raises("attack.needs-layers"):
        require_targets(["last-layer"], "consensus")
