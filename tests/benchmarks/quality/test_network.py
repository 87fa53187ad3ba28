import pytest
import torch
from safetensors.torch import save_file

from benchmarks.quality.network import tensor_digest

pytestmark = pytest.mark.long


def test_digest_follows_the_bits_of_the_tensors_and_not_the_metadata(tmp_path):
    def digest(value, network):
        save_file({"weight": torch.ones(2), "bias": torch.tensor([value])}, tmp_path / "model", {"network": network})
        return tensor_digest(tmp_path / "model")

    assert digest(0.0, "one") == digest(0.0, "two") != digest(-0.0, "one")
