"""A model's tensors, padding rows and slices decide where the rotated trimmed mean mixes values."""

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.aggregation import aggregate
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import ROTATED
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.parameters.rotation import exchange_basis, model_basis
from tests.torchscript import needs_torchscript

RECIPE = build_recipe("trimmed", Committee(5, 1), rule=ROTATED)


def basis_of(model, recipe=RECIPE, personal=None):
    return model_basis(model, list(exchanged_parameters(model, personal).values()), recipe)


def test_basis_has_each_exchanged_tensor_once_and_nothing_else():
    frozen = nn.Linear(8, 8).requires_grad_(False)
    model = nn.Sequential(nn.Linear(8, 50), frozen, nn.BatchNorm1d(8), nn.Embedding(50, 8, 2), nn.Linear(8, 9))
    model[3].weight = model[0].weight
    assert basis_of(model, personal="4") == Basis((450, 16), (0, 16, 24, 400, 450, 458, 466))


@pytest.mark.parametrize(("kind", "row", "width"), [(nn.Embedding, 0, 8), (nn.EmbeddingBag, -3, 70)])
def test_padding_row_stays_zero_under_attack(kind, row, width):
    rows = torch.randn(5, 40, width, generator=torch.Generator().manual_seed(0))
    rows[1:, row] = 0
    found = aggregate(ROTATED, rows.flatten(1), f=1, basis=basis_of(kind(40, width, padding_idx=row)))
    assert not found.view(40, width)[row].any()


def test_overlapping_slices_share_one_basis():
    recipe = build_recipe("trimmed", Committee(5, 1), rule=ROTATED, slices=7)
    basis, vector = basis_of(nn.Linear(99, 10), recipe), np.arange(1000.0)
    for step in range(7):
        place = recipe.slice_at(step, 1000)
        assert np.array_equal(exchange_basis(basis, recipe, step, 0).rotate(vector[place]), basis.rotate(vector)[place])


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_scripted_model_has_the_basis_of_the_plain_one():
    model = nn.Sequential(nn.Embedding(50, 8, 2), nn.Linear(8, 9))
    model[0].empty = nn.Parameter(torch.zeros(0, 8))
    assert basis_of(torch.jit.script(model)) == basis_of(model) == Basis((400, 81), (0, 16, 24, 400, 472, 481))
