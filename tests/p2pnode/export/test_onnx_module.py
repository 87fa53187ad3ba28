"""A module is converted with its scaling and its named inputs for any size, or refused."""

import numpy as np
import onnx
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from p2pnode.export.onnx_file import signature, write_checked
from p2pnode.export.onnx_module import convert_module
from p2pnode.export.tracing.sizes import Axis
from p2pnode.sitedata.statistics import Scaler
from p2pnode.training.datasets.samples import Samples
from tests.onnx_runs import run
from tests.raising import raises

pytestmark = pytest.mark.nightly


FEATURES = torch.randn(5, 2, generator=torch.Generator().manual_seed(0))
SAMPLES = Samples((FEATURES, torch.zeros(5)))


def test_graph_takes_raw_features_if_the_network_scales_them(tmp_path):
    scaler = Scaler((50.0, -1.0), (10.0, 0.5))
    write_checked(out := tmp_path / "model.onnx", convert_module(nn.Softsign(), SAMPLES, scaler), {})
    (found,) = run(out.read_bytes(), [{"input": np.array([[60, np.nan], [1e9, -2]], np.float32)}])
    np.testing.assert_allclose(found["output"], [[1 / 2, 0], [100 / 101, -2 / 3]], rtol=1e-6)
    model = onnx.load(out)
    assert model.ir_version == onnx.helper.find_min_ir_version_for(model.opset_import)


class Branching(nn.Module):
    def forward(self, x):
        return x if x.sum() > 0 else -x


def test_module_that_torch_cannot_trace_is_refused_with_the_way(capsys):
    with raises("export.onnx-conversion-failed", match=r"Remedy: .*--format"):
        convert_module(Branching(), SAMPLES, Scaler((), ()))
    assert capsys.readouterr() == ("", "")


class Applying(nn.Module):
    def __init__(self, function, *layers):
        super().__init__()
        self.function, self.layers = function, nn.ModuleList(layers)

    def forward(self, x):
        return self.function(x, *self.layers)


def sequences(lengths):
    rows = [FEATURES[:length] for length in lengths]
    return Samples(DataLoader(rows, collate_fn=lambda some: (pad_sequence(some, True), torch.zeros(len(some)))))


def exported(tmp_path, module, samples):
    converted = convert_module(module, samples, Scaler((), ()))
    write_checked(out := tmp_path / "model.onnx", converted, {})
    return out.read_bytes(), signature(converted.model.graph.output)[0]["shape"]


@pytest.mark.parametrize(
    ("function", "code", "cause"),
    [
        (lambda x: -x if x.shape[0] > 200 and x.shape[1] > 300 else x + 1, "outputs-differ", r"\[201, 301, 2\]"),
        (lambda x: x + 1 if x.shape[0] < 10**8 else -x, "depends-on-size", "100,000,000 rows"),
        (nn.functional.dropout, "not-repeatable", "random"),
    ],
    ids=["two sizes", "too large to try", "random"],
)
def test_graph_that_would_answer_differently_is_refused_with_the_cause(tmp_path, function, code, cause):
    with raises(f"export.onnx-{code}", match=cause):
        exported(tmp_path, Applying(function), sequences([2, 3, 5]))
    assert list(tmp_path.iterdir()) == []


def test_recurrent_layers_take_any_length_also_if_the_first_samples_have_one(tmp_path):
    torch.manual_seed(0)
    layers = nn.LSTM(2, 3, batch_first=True, bidirectional=True), nn.GRU(6, 3), nn.RNN(3, 4, bias=False)
    module = Applying(lambda x, lstm, gru, rnn: rnn(gru(lstm(x)[0].transpose(0, 1))[0])[0], *layers)
    content, shape = exported(tmp_path, module, sequences([3] * 12 + [5]))
    features = torch.randn(4, 70, 2)
    np.testing.assert_allclose(
        run(content, [{"input": features.numpy()}])[0]["output"], module(features).detach(), atol=1e-5
    )
    assert shape == ["length", "batch", 4]


def test_padded_transformer_is_exported_and_torch_keeps_its_fast_path(tmp_path):
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(2, 2, 4, batch_first=True), 1)
    module = Applying(lambda x, layer: layer(x, src_key_padding_mask=x[..., 0] == 0), encoder)
    assert exported(tmp_path, module, sequences([2, 3, 5]))[1] == ["batch", "length", 2]
    assert torch.backends.mha.get_fastpath_enabled()


@pytest.mark.parametrize("at_end", [False, True])
def test_longer_inputs_have_no_equal_entries_whose_rank_the_graph_may_choose_and_keep_their_mask(at_end):
    inputs = {"x": FEATURES[None], "mask": torch.ones(1, 5)}
    found = Axis("length", (("x", 1), ("mask", 1))).resized(inputs, 101, at_end=at_end)
    assert len(found["x"][0, :, 0].unique()) == 101
    assert torch.equal(found["x"][0, -5:] if at_end else found["x"][0, :5], FEATURES)
    assert torch.equal(found["mask"], torch.ones(1, 101))
