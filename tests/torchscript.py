"""Marks the tests of scripted and traced models. Only an older torch makes these, so `.ci/floors` runs them."""

import pytest
import torch

needs_torchscript = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
