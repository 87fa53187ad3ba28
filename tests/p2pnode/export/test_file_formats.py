"""A name that promises another format gets a warning, and only ONNX content counts as ONNX."""

from pathlib import Path

import pytest

from p2pnode.export.file_formats import is_onnx, misleading_name


@pytest.mark.parametrize("suffix", [".onnx", ".pt", ".PTH", ".pkl", ".bin", ".h5", ".joblib", ".npz"])
def test_name_of_another_format_gets_a_warning_unless_the_format_is_given(suffix):
    assert "name it model.safetensors" in misleading_name(Path(f"model{suffix}"), None)
    assert misleading_name(Path(f"model{suffix}"), "safetensors") is None


@pytest.mark.parametrize(("name", "chosen"), [("m.safetensors", None), ("m", None), ("m.v2", None), ("m.onnx", "onnx")])
def test_true_or_neutral_name_gets_no_warning(name, chosen):
    assert misleading_name(Path(name), chosen) is None


def test_onnx_under_the_name_of_safetensors_gets_a_warning():
    assert "name it model.onnx" in misleading_name(Path("model.safetensors"), "onnx")


def test_safetensors_header_whose_length_looks_like_onnx_is_no_onnx(tmp_path):
    (tmp_path / "model").write_bytes(b"\x08\x09\x12\0\0\0\0\0{")
    assert not is_onnx(tmp_path / "model")
