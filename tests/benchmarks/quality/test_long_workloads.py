import pytest
import torch
from torch.nn import functional

from benchmarks.quality import long_workloads


def test_convolution_equals_that_of_torch():
    layer, images = long_workloads.Convolution(7, 2, 5, kernel=3, stride=2), torch.randn(4, 2, 7, 7)
    expected = functional.conv2d(images, layer.weight, layer.bias, stride=2).permute(0, 2, 3, 1).flatten(1)
    assert torch.allclose(layer(images.permute(0, 2, 3, 1).flatten(1)), expected, atol=1e-5)


@pytest.mark.parametrize(("sites", "honest"), [(5, 4), (7, 5), (9, 7)])
def test_shifted_sites_differ_and_only_the_honest_ones_are_tested(monkeypatch, tmp_path, sites, honest):
    same = torch.rand(784).expand(180, -1), torch.arange(180) % 10
    monkeypatch.setattr(long_workloads, "image_sets", lambda _: (same, same))
    work = long_workloads.long_shifted(tmp_path, 0, sites)
    kinds = torch.stack([work.train[0][rows].mean(0) for rows in work.parts])
    assert torch.pdist(kinds).min() > 1
    distances, nearest = torch.cdist(work.test[0], kinds).min(1)
    assert (distances.max() < 0.1, nearest.unique().tolist()) == (True, [*range(honest)])
