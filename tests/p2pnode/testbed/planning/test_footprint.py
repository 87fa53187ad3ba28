"""The forecast of memory follows what a node keeps in files."""

import math

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.footprint import folded_bytes, footprint


def models(millions, nodes, **options):
    """Of memory and of scratch files."""
    model = 4 * millions * 10**6
    needs = footprint(build_recipe("consensus", Committee(nodes, 0)), nodes, 3, model // 4, model, **options)
    return needs.memory_bytes / model, needs.scratch_bytes / model


@pytest.mark.parametrize(("millions", "nodes", "measured"), [(20, 4, 5.95), (52, 3, 3.16), (172, 3, 2.64)])
def test_forecast_is_near_the_memory_that_attach_added_to_a_stack_of_layers(millions, nodes, measured):
    assert models(millions, nodes)[0] == pytest.approx(measured, rel=0.15)


def test_residual_and_best_model_take_disk_or_else_memory():
    memory, _ = models(172, 3)
    assert models(172, 3, keep_best=True) == (memory, 2)
    assert models(172, 3, keep_best=True, in_place=False) == (pytest.approx(memory + 2), 0)
    assert models(20, 3, keep_best=True)[1] == 0


def test_forecast_for_trimmed_counts_its_judge():
    def saved_bytes(rule):
        return footprint(build_recipe("trimmed", Committee(7, 1), rule=rule), 7, 3, 10**6, 0).disk_bytes

    assert saved_bytes("judged-trimmed-mean") - saved_bytes("rotated-trimmed-mean") == folded_bytes(10**6, 7)


@pytest.mark.parametrize(
    "shapes",
    [
        [(100, 784), (100,), (10, 100), (10,)],
        [(8000, 512), *[(1536, 512), (512, 512), (2048, 512), (512, 2048)] * 6],
        [(32000, 2048), *([(2048, 2048)] * 4 + [(5632, 2048)] * 3) * 22],
    ],
)
def test_forecast_for_consensus_is_near_the_state_of_its_judge(shapes):
    measured = sum(array.nbytes for array in Judge(Fold(shapes, b""), "abcde", 0).state().values())
    assert folded_bytes(sum(map(math.prod, shapes)), 5) == pytest.approx(measured, rel=0.2)
