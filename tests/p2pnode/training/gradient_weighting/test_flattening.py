import pytest
import torch

from p2pnode.training.gradient_weighting.flattening import DEEPEST, flatten


def flattened(matrix):
    flatten(result := matrix.clone(), torch.empty(2 * matrix.numel()))
    return result


def with_strong_directions(shape, seed, strength=3.0):
    draws = torch.Generator().manual_seed(seed)
    left, right = torch.randn(shape[0], 2, generator=draws), torch.randn(2, shape[1], generator=draws)
    return strength * left @ right + torch.randn(shape, generator=draws)


@pytest.mark.parametrize("shape", [(200, 48), (48, 300), (64, 64), (100, 8)])
@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e9])
def test_strong_directions_lose_length_to_the_others_and_the_matrix_keeps_its_own(shape, scale):
    matrix = scale * with_strong_directions(shape, 0)
    before, after = (torch.linalg.svdvals(each.double()) for each in (matrix, flattened(matrix)))
    assert 0.98 < after.norm() / before.norm() < 1.02
    assert after[0] / after[2] < before[0] / before[2] / 2


@pytest.mark.parametrize("seed", range(40))
def test_any_matrix_keeps_its_way_and_hardly_grows(seed):
    draws = torch.Generator().manual_seed(seed)
    shape = torch.randint(1, 60, (2,), generator=draws).tolist()
    matrix = with_strong_directions(shape, seed, 10.0 ** (seed % 8 - 1))
    matrix *= torch.rand(shape[0], 1, generator=draws) < [1, 0.1][seed % 2]
    result = flattened(matrix)
    assert result.norm() <= 1.02 * matrix.norm()
    assert result.flatten() @ matrix.flatten() >= matrix.norm() ** 2 / DEEPEST


def test_weights_that_rest_or_only_decay_are_not_moved():
    matrix = with_strong_directions((60, 40), 0)
    rests = torch.rand(60, 40, generator=torch.Generator().manual_seed(1)) < 0.5
    matrix[rests] *= torch.arange(int(rests.sum())) % 2 * 1e-3
    result = flattened(matrix)
    assert torch.equal(result[rests], matrix[rests])
    assert not torch.equal(result, matrix)


def test_autocast_of_the_script_changes_nothing():
    matrix = with_strong_directions((60, 40), 0)
    with torch.autocast("cpu"):
        inside = flattened(matrix)
    assert torch.equal(inside, flattened(matrix))
