import json

import peft
import pytest
import tokenizers
import torch
import transformers
from safetensors.torch import load_file, load_model
from torch import nn

from p2pnode import attach, fit
from p2pnode.config.genesis import Genesis
from p2pnode.export.trained_model import export_from_home
from p2pnode.extensions.user_code import import_object
from p2pnode.node.final_weights.changed_weights import with_changed
from p2pnode.node.final_weights.pretrained import Description
from p2pnode.node.final_weights.saving import save_final
from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model
from p2pnode.node.runtime.task_setup import describe_task, load_start
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.training.notices import seem_trained
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_files import unmatched
from tests.loops import homes_for, results, started
from tests.own_code import found_own, modules_as_before  # noqa: F401
from tests.raising import raises

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("modules_as_before")]

TOKENS = torch.arange(8)[None]
CODE = """
from pathlib import Path
import p2pnode, peft, torch, transformers
from torch import nn

BASE = Path(__file__).with_name("base")

def full():
    return transformers.GPT2LMHeadModel.from_pretrained(BASE)

def classifier():
    model = transformers.GPT2ForSequenceClassification.from_pretrained(BASE, num_labels=3)
    model.transformer.requires_grad_(False)
    return model

def lora():
    return peft.get_peft_model(classifier(), peft.LoraConfig(task_type="SEQ_CLS", r=2, fan_in_fan_out=True))

def tied_half():
    return peft.get_peft_model(full().bfloat16(), peft.LoraConfig(r=2, fan_in_fan_out=True))

def more_tokens():
    model = full()
    model.resize_token_embeddings(20_002, mean_resizing=False)
    return peft.get_peft_model(model, peft.LoraConfig(r=2, fan_in_fan_out=True))

def new_frozen_head():
    return peft.get_peft_model(classifier(), peft.LoraConfig(r=2, fan_in_fan_out=True))

def wrapped():
    return nn.Sequential(lora())

def random_features():
    return nn.Sequential(nn.Linear(600, 600).requires_grad_(False), nn.Linear(600, 2))

def backbone():
    model = random_features()
    for frozen in model[0].parameters():
        frozen.fill_(0.001)
    return model

data = torch.utils.data.TensorDataset(torch.eye(600), torch.arange(600) % 2)
task = p2pnode.task(backbone, data, nn.CrossEntropyLoss())
"""


@pytest.fixture
def code(tmp_path):
    """A user's file beside a pretrained model of 1.3 MB, nearly all in its tied embedding."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 20_000, "n_embd": 16, "n_layer": 1, "n_head": 1, "n_positions": 8}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).save_pretrained(tmp_path / "base")
    (tmp_path / "tuned.py").write_text(CODE)
    return tmp_path / "tuned.py"


@pytest.mark.nightly
def test_personal_classifier_under_peft_has_each_sites_labels_and_a_certified_folder(code, tmp_path):
    def lora(labels):
        model = transformers.GPT2ForSequenceClassification.from_pretrained(tmp_path / "base", num_labels=labels)
        return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2, fan_in_fan_out=True)).eval()

    def site(model, home):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with attach(model, optimizer, home.path, personal="score") as network:
            while not network.finished:
                model(TOKENS, labels=torch.tensor([1])).loss.backward()
                optimizer.step()

    models = lora(2), lora(5)
    homes = homes_for(models[0], tmp_path / "net", 2, rounds=1, personal="score")
    results(started(site, *each) for each in zip(models, homes, strict=True))
    folder = tmp_path / "out"
    assert "certificate" in export_from_home(homes[1], folder, folder=True)
    loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(folder, num_labels=5).eval()
    torch.testing.assert_close(loaded(TOKENS).logits, models[1](TOKENS).logits)


def test_personal_buffer_beside_the_model_is_not_left_out_of_a_folder(tmp_path):
    description = Description(configs={}, names={"w": "inner.w"}, prefix="inner.")
    weights.write_tensors(start := tmp_path / "start", {"inner.w": torch.zeros(1)}, {})
    tensors = dict.fromkeys(["inner.w", "inner.own", "outer"], torch.ones(1))
    assert with_changed(description, tensors, start, "inner.own").names == {"w": "inner.w", "own": "inner.own"}
    with raises("export.folder-unsupported", match="outer"):
        with_changed(description, tensors, start, "outer")


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["classifier", "lora", "more_tokens"])
def test_folder_has_the_labels_and_the_tokenizer_unless_the_vocabulary_has_changed(code, tmp_path, name):
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "yes": 1, "no": 2}, "?"))
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(tmp_path / "base")
    home, module = finished(code, name)
    module.classes = ["ill", "well", "unsure"]
    save_final(home, Genesis.load(home.genesis), module, 12)
    export_from_home(home, folder := tmp_path / "out", folder=True)
    if name == "more_tokens":
        assert not [*folder.glob("tokenizer*"), *folder.glob("labels*")]
        return
    assert transformers.AutoTokenizer.from_pretrained(folder)("no").input_ids == [2]
    stated = json.loads((folder / ("labels.json" if name == "lora" else "config.json")).read_text())
    assert stated["id2label"] == {"0": "ill", "1": "well", "2": "unsure"}
    (folder / "tokenizer.json").write_text("mine")
    export_from_home(home, folder, folder=True)
    assert (folder / "tokenizer.json").read_text() == "mine"


def finished(code, name, compact=True):
    """A home without the task's code, and the model that its script finished with."""
    genesis, (home,) = found_own(code.parent / "net", 1, f"{code}:{name}")
    module = load_start(home, genesis, import_object(f"{code}:{name}")()).eval()
    for parameter in module.parameters():
        parameter.data += 0.1 * parameter.requires_grad * torch.randn_like(parameter)
    save_checkpoint(home.checkpoint, genesis.first_network, Checkpoint(12, {"model": torch.zeros(1).numpy()}))
    save_final(home, genesis, module, 12, compact=compact)
    return home, module


@pytest.mark.parametrize(
    ("name", "most"), [("lora", 5_000), ("wrapped", 5_000), ("classifier", 5_000), ("full", 1_400_000)]
)
def test_files_follow_the_trainable_parameters_and_from_pretrained_loads_the_folder(code, tmp_path, name, most):
    home, module = finished(code, name)
    file, folder = tmp_path / "out.safetensors", tmp_path / "out"
    assert export_from_home(home, file)["without"]
    assert max(path.stat().st_size for path in (home.start, home.model, file)) < most
    from_file = weights.load_weights(import_object(f"{code}:{name}")(), weights.read(file)[0], file)
    export_from_home(home, folder, folder=True)
    if name in ("lora", "wrapped"):
        from_folder = peft.PeftModel.from_pretrained(import_object(f"{code}:classifier")(), folder)
    else:
        from_folder = type(module).from_pretrained(folder)
    for loaded in (from_file, from_folder):
        torch.testing.assert_close(loaded.eval()(TOKENS).logits, module(TOKENS).logits)


@pytest.mark.nightly
def test_export_after_fit_loads_strictly_unless_it_is_compact(code, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.training.parameters.pretrained_files._SMALL_BYTES", 2**20)
    _, (home,) = found_own(tmp_path / "net", 1, task := f"{code}:task")
    make, file = import_object(f"{code}:backbone"), tmp_path / "out.safetensors"
    fit(model := make(), import_object(f"{code}:data"), nn.CrossEntropyLoss(), home.path)
    assert home.model.stat().st_size < 10_000
    for source in (None, task):
        export_from_home(home, file, source)
        (loaded := make()).load_state_dict(load_file(file))
        assert weights.fingerprint(loaded) == weights.fingerprint(model)
        assert export_from_home(home, file, source, compact=True)["without"] == "the frozen base"
        assert load_file(file).keys() == {"1.weight", "1.bias"}


@pytest.mark.parametrize("name", ["lora", "wrapped", "classifier", "tied_half"])
def test_small_home_exports_the_whole_model_from_the_pretrained_files(code, tmp_path, name, monkeypatch):
    monkeypatch.setattr(weights, "_SAVING_MIN", 2**18)
    home, module = finished(code, name, compact=False)
    assert sum(path.stat().st_size for path in home.path.rglob("*")) < 50_000
    file = tmp_path / "out.safetensors"
    assert "without" not in export_from_home(home, file)
    torch.testing.assert_close(load_file(file), dict(module.state_dict()), rtol=0, atol=0)
    assert export_from_home(home, file, compact=True)["without"] == "the frozen base"


def test_export_refuses_pretrained_files_that_changed_and_the_next_run_keeps_a_copy(code, tmp_path):
    home, module = finished(code, "lora", compact=False)
    stored, file = tmp_path / "base/model.safetensors", tmp_path / "out.safetensors"
    tensors = load_file(stored)
    tensors["transformer.wte.weight"][-1, -1] += 1e-3
    weights.write_tensors(stored, tensors, {})
    with raises("export.base-does-not-load", match=r"wte\.weight .*changed.* --compact"):
        export_from_home(home, file)
    for content, refusal in (
        ('{"version": 1}', "home.damaged-export-record"),
        ("[", "home.damaged-export-record"),
        ('{"version": 2}', "file.newer-format"),
    ):
        home.base.write_text(content)
        with raises(refusal):
            export_from_home(home, file)
    save_final(home, Genesis.load(home.genesis), module, 12, compact=False)
    stored.unlink()
    export_from_home(home, file)
    torch.testing.assert_close(load_file(file), dict(module.state_dict()), rtol=0, atol=0)


def test_folder_of_an_adapter_stays_small_if_the_home_has_the_whole_model(code, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.node.final_weights.base_files.locate", lambda *_: None)
    export_from_home(finished(code, "lora", compact=False)[0], tmp_path / "out", folder=True)
    assert (tmp_path / "out/adapter_model.safetensors").stat().st_size < 5_000


def test_tied_weights_written_once_load_without_p2pnode(code):
    home, module = finished(code, "full")
    load_model(other := import_object(f"{code}:full")(), home.model)
    assert weights.fingerprint(other) == weights.fingerprint(module)


def test_another_frozen_base_is_refused(code):
    home, module = finished(code, "lora")
    module.get_input_embeddings().weight.data[77, 3] += 1e-3
    for file in (home.start, home.model):
        with raises("weights.other-frozen-base"):
            weights.load_weights(module, weights.read(file)[0], file)


def test_frozen_weights_that_the_code_does_not_load_stay_in_the_files(code, tmp_path):
    home, module = finished(code, "random_features")
    assert load_file(home.model).keys() == module.state_dict().keys()
    with raises("export.folder-unsupported"):
        export_from_home(home, tmp_path / "out", folder=True)
    weights.write(tmp_path / "given", import_object(f"{code}:classifier")(), {})
    assert len(describe_task(f"{code}:classifier", None, 0, tmp_path / "given").start) > 1_280_000


def test_weights_of_a_newer_release_are_refused(tmp_path):
    weights.write(tmp_path / "w", nn.Linear(1, 1), {"weights_version": "5"})
    with raises("file.newer-format", match="weights format 5"):
        weights.read(tmp_path / "w")


@pytest.mark.parametrize("name", ["more_tokens", "new_frozen_head"])
def test_adapter_brings_the_random_frozen_weights_that_its_base_lacks(code, tmp_path, name, monkeypatch):
    monkeypatch.setattr(weights, "_SAVING_MIN", 1)
    make = import_object(f"{code}:{name}")
    [home] = homes_for(make(), tmp_path / "net", rounds=1)
    module, folder = make().eval(), tmp_path / "out"  # with other random weights
    optimizer = torch.optim.SGD(module.parameters(), 1.0)
    with attach(module, optimizer, home.path):
        module(TOKENS).logits.sum().backward()
        optimizer.step()
    assert "certificate" in export_from_home(home, folder, folder=True)
    assert len(load_file(folder / "adapter_model.safetensors")) == 3
    loaded = peft.PeftModel.from_pretrained(make().unload(), folder)
    torch.testing.assert_close(loaded.eval()(TOKENS).logits, module(TOKENS).logits)
    tensors = load_file(folder / "adapter_model.safetensors")
    tensors[next(name for name in tensors if "lora" not in name)][-1] += 1
    weights.write_tensors(folder / "adapter_model.safetensors", tensors, {})
    with raises("certificate.other-model", NotCertified, match="other values"):
        verify_model(folder, Genesis.load(home.genesis))


def test_auto_class_loads_an_adapter_without_a_task_type(code, tmp_path):
    export_from_home(finished(code, "tied_half")[0], tmp_path / "out", folder=True)
    assert type(peft.AutoPeftModel.from_pretrained(tmp_path / "out").get_base_model()).__name__ == "GPT2LMHeadModel"


def test_genesis_holds_the_labels_and_the_scale_of_an_adapter(code):
    module = import_object(f"{code}:lora")()
    module.config.id2label = dict(enumerate("abc"))
    lines = {line.rpartition(".")[2] for line in weights.fingerprint(module).meaning}
    assert lines >= {'labels = ["a", "b", "c"]', "lora_alpha = 8", "n_head = 1"}


def test_fresh_adapters_and_heads_do_not_seem_trained(code):
    make = import_object(f"{code}:lora")
    start, module = make().state_dict(), make()
    assert not seem_trained(module, start)
    next(each for name, each in module.named_parameters() if "lora_B" in name).data += 1e-4
    assert seem_trained(module, start)


def test_resized_embeddings_are_found_without_safetensors_files(code, tmp_path):
    modules = [import_object(f"{code}:{name}")() for name in ("more_tokens", "lora")]
    (tmp_path / "base/model.safetensors").rename(tmp_path / "base/pytorch_model.bin")
    assert [[len(each) for each in unmatched(module).new] for module in modules] == [[20_002], []]
