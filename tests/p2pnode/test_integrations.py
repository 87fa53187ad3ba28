"""Real ranks with FSDP2 under the trainers. How a site shards is its own affair, so the reference is a plain site."""

import json
from dataclasses import replace
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

import p2pnode
from p2pnode.export.trained_model import export_from_home
from tests import ranks
from tests.loopback import PATIENCE_S
from tests.loops import homes_for, results, started, warnings_of
from tests.sharded_trainers import (
    IMPORTS,
    Script,
    batchnorm_in_evaluation_mode,
    held_out_loss,
    save_llama,
    texts,
    train_batchnorm,
)

pytestmark = pytest.mark.nightly


BEST = {"rounds": 8, "scoring": {"score_every": 1, "keep_best": True, "stop_after": 2}}

two_ranks = partial(ranks.ranks, 2, imports=IMPORTS)


def plain_peer(model, home):
    optimizer, data = torch.optim.SGD(model.parameters(), 0.1), iter(torch.utils.data.DataLoader(texts(96, 1), 4))
    with p2pnode.attach(model, optimizer, home.path) as network:
        while not network.finished:
            model(**next(data)).loss.backward()
            optimizer.step()
            optimizer.zero_grad()


def compared(folder, job, make, nodes=1, **settings):
    """The home of the sharded site, and the outcome at its rank 0. Both ranks have that of a plain site."""
    model, found = make(), []
    for name in ("plain", "sharded"):
        home, *others = homes_for(model, folder / name, nodes, codec="float32", patience=PATIENCE_S, **settings)
        peers = [started(plain_peer, make(), each) for each in others]
        if name == "plain":
            expected, warnings = job(home), warnings_of(home)
        else:
            with two_ranks(folder, job, home) as site:
                found = site.results()
        results(peers)
    for rank in found:
        torch.testing.assert_close(rank["final"], expected["final"], atol=1e-4, rtol=0)
        assert rank["seen"] == pytest.approx(expected["seen"], abs=1e-4)
    assert expected["seen"][-1] < expected["seen"][0] - 0.01
    assert json.loads(home.result.read_text(encoding="utf-8"))["certified"]
    assert warnings_of(home) == warnings == []
    return home, found[0]


def test_trainer_stops_early_with_the_best_model_and_its_folders_load(tmp_path):
    from transformers import AutoModelForCausalLM

    options = {"load_best_model_at_end": True, "max_steps": 32}
    script = Script(save_llama(tmp_path / "llama", tied=True), worsens_at=4, patience=1, options=options)
    script = replace(script, fsdp={"cpu_ram_efficient_loading": True})
    home, found = compared(tmp_path, script.trainer, script.model, **BEST)
    assert found["seen"][-1] == pytest.approx(min(found["seen"])) != found["seen"][-3]
    export_from_home(home, tmp_path / "export", folder=True)
    for folder in (tmp_path / "export", home.path / "out/saved", found["best"]):
        assert held_out_loss(AutoModelForCausalLM.from_pretrained(folder)) == pytest.approx(found["seen"][-1])


def test_adapter_is_trained_beside_a_plain_site_and_exported(tmp_path):
    from peft import PeftModel

    script = Script(save_llama(tmp_path / "llama", tied=False), lora=True)
    home, found = compared(tmp_path, script.trainer, script.model, nodes=2)
    export_from_home(home, tmp_path / "export", folder=True)
    loaded = PeftModel.from_pretrained(replace(script, lora=False).model(), tmp_path / "export")
    assert held_out_loss(loaded) == pytest.approx(found["seen"][-1])


def test_accelerate_accumulates_clips_and_saves(tmp_path):
    script = Script(save_llama(tmp_path / "llama", tied=False))
    compared(tmp_path, script.accelerate, script.model)


def test_lightning_stops_early_and_its_best_checkpoint_is_the_certified_model(tmp_path):
    script = Script(save_llama(tmp_path / "llama", tied=False), worsens_at=4, patience=1, options={"max_steps": 32})
    home, found = compared(tmp_path, script.lightning, script.module, **BEST)
    assert found["seen"][-1] == min(found["seen"]) != found["seen"][-2]
    torch.testing.assert_close(torch.load(found["best"])["state_dict"], load_file(home.model), atol=0, rtol=0)


def test_weights_that_mixed_precision_has_cast_are_named_and_no_rank_waits(tmp_path):
    script = Script(save_llama(tmp_path / "llama", tied=True), dtype=torch.bfloat16, options={"bf16": True})
    with two_ranks(tmp_path, script.trainer, homes_for(script.model(), tmp_path)[0]) as site:
        assert "are torch.float32 here, and torch.bfloat16 there" in site.outcome(0)[1]
        assert "see the error of rank 0" in site.outcome(1)[1]


def test_rank_that_alone_cannot_attach_such_a_model_says_so(tmp_path):
    [home] = homes_for(batchnorm_in_evaluation_mode(), tmp_path, rounds=1)
    with two_ranks(tmp_path, train_batchnorm, home, 1) as site:
        assert "home is missing" in site.outcome(1)[1]
