"""A folder for `from_pretrained` is valid only with all the signed weights, each under its own name."""

import json

import peft
import pytest
import torch
import transformers
from torch import nn

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model
from p2pnode.training.parameters import weights
from tests.loops import homes_for
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def base_stays_at_each_site(monkeypatch):
    """An adapter's folder would otherwise bring these tiny bases along."""
    monkeypatch.setattr(weights, "_SAVING_MIN", 1)


def gpt(kind=transformers.GPT2LMHeadModel):
    return kind(transformers.GPT2Config(vocab_size=9, n_embd=8, n_layer=2, n_head=1, n_positions=8))


def adapted(name="default", **options):
    config = peft.LoraConfig(task_type="SEQ_CLS", r=2, fan_in_fan_out=True, **options)
    return peft.get_peft_model(gpt(transformers.GPT2ForSequenceClassification), config, name)


def with_added_adapter():
    (model := gpt()).add_adapter(peft.LoraConfig(r=2, fan_in_fan_out=True))
    return model


def with_compiled_block():
    model = gpt()
    model.transformer.h[1] = torch.compile(model.transformer.h[1], backend="eager")
    return model


def trained_folder(tmp_path, make):
    torch.manual_seed(0)
    (home,) = homes_for(model := make(), tmp_path, rounds=1)
    sgd = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.1)
    with p2pnode.attach(model, sgd, home.path) as network, torch.compiler.set_stance("force_eager"):
        while not network.finished:
            model(torch.arange(8)[None]).logits.square().mean().backward()
            sgd.step()
    folder = tmp_path / "out"
    assert "certificate" in (exported := export_from_home(home, folder, folder=True)), json.dumps(exported)
    return folder, Genesis.load(home.genesis)


@pytest.mark.parametrize(
    ("make", "part"),
    [
        (gpt, ""),
        (with_compiled_block, ""),
        (adapted, ""),
        (with_added_adapter, ""),
        (lambda: adapted(bias="all"), ""),
        (lambda: nn.Sequential(adapted("ours", use_dora=True)), "0"),
    ],
)
def test_exported_folder_is_valid_until_a_weight_is_changed_swapped_dropped_or_added(tmp_path, make, part):
    folder, genesis = trained_folder(tmp_path, make)
    verified = verify_model(folder, genesis)
    assert (verified.part, verified.unsigned_files) == (part, sorted(path.name for path in folder.glob("*.json")))
    (file,) = folder.glob("*.safetensors")
    true, metadata = weights.read(file)
    one = next(name for name in true if ".h.0." in name and name.endswith("weight"))
    other, alias = one.replace(".h.0.", ".h.1."), one.replace(".h.0.", ".h._orig_mod.0.")
    for false, why in [
        (true | {one: true[one] + 1e-3}, "other values"),
        *((true | {name: true[name] + 1}, "other values") for name in true if name.endswith("ln_f.bias")),
        (true | {one: true[other], other: true[one]}, "other values"),
        ({name: true[name] for name in true if name != other}, "lacks"),
        (true | {"more": torch.ones(1)}, "names"),
        (true | {one: true[one] + 1, alias: true[one]}, "names"),
        ({alias if name == one else name: true[name] for name in true}, "names"),
        ({}, "names"),
    ]:
        weights.write_tensors(file, false, metadata)
        with raises("certificate.other-model", NotCertified, match=why):
            verify_model(folder, genesis)
    for name in ("pytorch_model.bin", "named_in_the_config.safetensors", "two\nlines.safetensors", "A.SAFETENSORS"):
        (folder / name).touch()
        with raises("model.no-single-weights-file", match=name):
            verify_model(folder, genesis)
    (folder / "linked").symlink_to(tmp_path, target_is_directory=True)
    with raises("model.no-single-weights-file", match="linked"):
        verify_model(folder, genesis)
    assert verified.adapter == (make not in (gpt, with_compiled_block))


@pytest.mark.parametrize("bias", ["all", "lora_only"])
def test_adapter_without_a_trained_bias_is_refused(tmp_path, bias):
    pytest.importorskip("peft", minversion=None if bias == "all" else "0.18")  # 0.17 saves no such bias, so no folder
    folder, genesis = trained_folder(tmp_path, lambda: adapted(bias=bias))
    assert any(name.endswith("bias") for name in verify_model(folder, genesis).absent) == (bias != "all")
    true, metadata = weights.read(file := folder / "adapter_model.safetensors")
    biases = [name for name in true if name.endswith("bias")]
    for dropped in (biases, biases[:1]):
        weights.write_tensors(file, {name: true[name] for name in true if name not in dropped}, metadata)
        with raises("certificate.other-model", NotCertified, match="trained weights"):
            verify_model(folder, genesis)


def test_verdict_names_the_copies_that_a_folder_lacks(tmp_path):
    assert verify_model(*trained_folder(tmp_path, gpt)).absent == ["lm_head.weight"]
