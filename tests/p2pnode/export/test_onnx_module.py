"""A module is converted with its scaling and its named inputs, or refused."""

import numpy as np
import torch
from torch import nn

from p2pnode.export.onnx_file import run, write_checked
from p2pnode.export.onnx_module import convert_module
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.datasets.samples import Samples
from tests.raising import raises

FEATURES = torch.randn(5, 2, generator=torch.Generator().manual_seed(0))
SAMPLES = Samples((FEATURES, torch.zeros(5)))


def test_graph_takes_raw_features_if_the_network_scales_them(tmp_path):
    scaler = Scaler((50.0, -1.0), (10.0, 0.5))
    write_checked(out := tmp_path / "model.onnx", convert_module(nn.Softsign(), SAMPLES, scaler), {})
    (found,) = run(out.read_bytes(), [{"input": np.array([[60, np.nan], [1e9, -2]], np.float32)}])
    np.testing.assert_allclose(found["output"], [[1 / 2, 0], [100 / 101, -2 / 3]], rtol=1e-6)


class Branching(nn.Module):
    def forward(self, x):
        return x if x.sum() > 0 else -x


def test_module_that_torch_cannot_trace_is_refused_with_the_way(capsys):
    with raises("export.onnx-conversion-failed", match=r"Remedy: .*--format"):
        convert_module(Branching(), SAMPLES, Scaler((), ()))
    assert capsys.readouterr() == ("", "")
