"""Every site begins with the founder's bits on any processor, and weights that a file holds do not travel."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.extensions.user_code import import_object
from p2pnode.node.runtime.task_setup import load_start
from p2pnode.storage.start_file import write_parts
from p2pnode.system.processor import WITHOUT_AVX
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.start_weights import start_parts
from tests import initial_weights
from tests.machines import needs_avx2
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

pytestmark = [pytest.mark.long, needs_avx2, pytest.mark.usefixtures("modules_as_before")]

SEEDS = 200

LARGE = """
from pathlib import Path
import p2pnode, torch
from safetensors.torch import load_file
from torch import nn

def model():
    module = nn.Linear(2, 2)
    module.base = nn.Parameter(load_file(Path(__file__).with_name("base"))["base"].clone(), requires_grad=False)
    module.table = nn.Parameter((torch.arange(2**18) * 0.37).sin().sigmoid(), requires_grad=False)
    factor = torch.arange(2**16).view(256, 256) % 977 / 977
    module.product = nn.Parameter(factor @ factor, requires_grad=False)
    return module

if __name__ == "__main__":
    with p2pnode.attach(module := model(), torch.optim.SGD([module.weight, module.bias]), unfreeze=False):
        pass
"""


@pytest.mark.nightly
def test_site_on_another_processor_starts_with_the_founders_bits(tmp_path, monkeypatch):
    monkeypatch.setattr(weights, "_SAVING_MIN", 1)
    initial_weights.save_pretrained(tmp_path)
    founders = []
    for seed in range(SEEDS):
        module, in_file = initial_weights.model(seed, tmp_path)
        base, home = frozen_base(module), Home(tmp_path / str(seed))
        home.path.mkdir()
        write_parts(home.start, start_parts(module, base.metadata, base.names)[0])
        held = module.state_dict(keep_vars=True)
        assert not {id(held.get(name)) for name in weights.Stored(home.start)} & set(map(id, in_file)), f"seed {seed}"
        founders.append(initial_weights.digests(module))
    command = [sys.executable, "-m", initial_weights.__name__, tmp_path, str(SEEDS)]
    sites = json.loads(subprocess.check_output(command, env=os.environ | WITHOUT_AVX, cwd=Path(__file__).parents[4]))
    for seed, (founder, site) in enumerate(zip(founders, sites, strict=True)):
        assert site["started"] == founder, f"seed {seed}"
    stored = load_file(tmp_path / "pretrained/model.safetensors")["1"]
    for origin in ("computed", "nudged"):
        digest = weights.tensor_digest(initial_weights.made(origin, stored))
        assert any(digest in founder.values() for founder in founders)
        assert not any(digest in site["built"].values() for site in sites), f"{origin} weights must round differently"


@pytest.mark.nightly
@pytest.mark.parametrize("source", ["--task={}:model", f"-- {sys.executable} {{}}"], ids=["task", "script"])
def test_large_base_of_an_unknown_file_stays_and_computed_weights_beside_it_travel(tmp_path, call, source):
    save_file({"base": torch.arange(2.0**24 + 1)}, tmp_path / "base")
    (code := tmp_path / "large.py").write_text(LARGE)
    options = "--address=a=127.0.0.1:7001", "--recipe=consensus", *source.format(code).split()
    status, _, printed = call("init", tmp_path / "net", *options)
    assert status == 0, printed
    assert "in no safetensors file that was found: base. " in printed
    sent = "all members get these frozen weights, since no safetensors file that was found has them: table and 1 more"
    assert sent in printed
    home, make = Home(tmp_path / "net/a"), import_object(f"{code}:model")
    assert set(weights.read(home.start, as_stored=True)[0]) == {"weight", "bias", "table", "product"}
    load_start(home, genesis := Genesis.load(home.genesis), make())
    (other := make()).base.data[5] += 1
    with raises("weights.other-frozen-base", match=r"did not travel: base\. .* processor \(x86_64, AVX"):
        load_start(home, genesis, other)
