"""A network and its exports do not depend on how a script loaded its pretrained model."""

import json
import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import huggingface_hub
import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

import p2pnode
from p2pnode.loop.probing import description
from p2pnode.node.final_weights import base_files, pretrained
from p2pnode.storage.start_file import write_parts
from p2pnode.training.parameters import pretrained_files, weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.pretrained_files import matching_folders, unmatched
from p2pnode.training.parameters.start_weights import start_parts
from tests.raising import raises

pytestmark = pytest.mark.long


PINNED, LATER = "b" * 40, "a" * 40
POOLER = {"bert.pooler.dense.weight"}
WORDS = "bert.embeddings.word_embeddings.weight"
SIZES = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}

FOUND = {
    "no option": ("org/plain", {}),
    "commit, without main": ("org/pinned", {"revision": PINNED}),
    "commit, beside a later main": ("org/moved", {"revision": PINNED}),
    "tag": ("org/moved", {"revision": "v1"}),
    "branch": ("org/moved", {"revision": "old"}),
    "subfolder": ("org/nested", {"subfolder": "text/encoder"}),
    "variant": ("org/variants", {"variant": "ema"}),
    "shards of a variant": ("org/shards", {"variant": "ema"}),
    "cast": ("org/moved", {"revision": PINNED, "torch_dtype": torch.bfloat16}),
    "relative path": ("local", {}),
    "local subfolder": ("hub/models--org--nested/snapshots/" + PINNED, {"subfolder": "text/encoder"}),
}
NOT_FOUND = {
    "cache_dir": ("org/elsewhere", {"cache_dir": "other-cache"}),
    "cache_dir, beside another revision": ("org/plain", {"cache_dir": "other-cache"}),
}


def bert(seed):
    """Returns a model whose checkpoint will lack the pooler."""
    torch.manual_seed(seed)
    config = transformers.BertConfig(vocab_size=100, max_position_embeddings=8, **SIZES)
    return transformers.BertModel(config, add_pooling_layer=False)


def snapshot(cache, name, commit, *refs):
    repository = cache / f"models--org--{name}"
    (repository / "refs").mkdir(parents=True, exist_ok=True)
    for ref in refs:
        (repository / "refs" / ref).write_text(commit)
    return repository / "snapshots" / commit


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A folder with a local model and two caches of the hub. Each way of loading in `FOUND` gets the same weights."""
    folder = tmp_path_factory.mktemp("models")
    hub, wanted, other = folder / "hub", bert(0), bert(1)
    wanted.save_pretrained(folder / "local")
    other.save_pretrained(folder / "other")
    for source, copy in (
        ("local", snapshot(hub, "plain", PINNED, "main")),
        ("local", snapshot(hub, "pinned", PINNED)),
        ("local", snapshot(hub, "moved", PINNED, "v1", "old")),
        ("other", snapshot(hub, "nested", PINNED, "main")),
        ("local", snapshot(hub, "nested", PINNED) / "text/encoder"),
        ("other", snapshot(hub, "variants", PINNED, "main")),
        ("local", snapshot(folder / "other-cache", "elsewhere", PINNED, "main")),
        ("other", snapshot(folder / "other-cache", "plain", LATER, "main")),
    ):
        shutil.copytree(folder / source, copy)
    wanted.save_pretrained(snapshot(hub, "variants", PINNED), variant="ema")
    wanted.save_pretrained(snapshot(hub, "shards", PINNED, "main"), variant="ema", max_shard_size=15_000)
    # The later revision has more tokens and one other layer. It shares all remaining weights.
    wanted.resize_token_embeddings(104, mean_resizing=False)
    wanted.encoder.layer[0].output = other.encoder.layer[0].output
    wanted.save_pretrained(snapshot(hub, "moved", LATER, "main"))
    return folder


@pytest.fixture(autouse=True)
def offline_hub(files, monkeypatch):
    monkeypatch.chdir(files)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(files / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    # Transformers 4 has its own copies of both.
    monkeypatch.setattr(transformers.utils.hub, "TRANSFORMERS_CACHE", str(files / "hub"), raising=False)
    monkeypatch.setattr(transformers.utils.hub, "_is_offline_mode", True, raising=False)
    monkeypatch.setattr(weights, "_SAVING_MIN", 1)


def classifier(way, *, frozen=True):
    """Loads a model with a new head, and with a pooler that is random at each call."""
    name, options = (FOUND | NOT_FOUND)[way]
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name, num_labels=3, **options)
    model.bert.requires_grad_(not frozen)
    return model


def with_adapter(model):
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2))


def write_start(model, folder, *, public=False):
    write_parts(folder / "start", start_parts(model, {}, frozen_base(model).names, public=public)[0])
    return folder / "start"


def body_in(file):
    """Returns the names of the body's matrices that a file holds."""
    return {name for name, each in load_file(file).items() if name.startswith("bert.") and each.ndim == 2}


def assert_accepts(start, founder, site):
    weights.load_weights(site, weights.Stored(start), start)
    assert weights.fingerprint(site) == weights.fingerprint(founder)


def assert_same(tensors, model):
    torch.testing.assert_close(tensors, dict(model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("way", FOUND)
def test_frozen_base_stays_at_the_sites_and_exports_get_it_back(way, tmp_path, monkeypatch):
    start = write_start(model := classifier(way), tmp_path)
    assert body_in(start) == POOLER
    assert_accepts(start, model, classifier(way))
    compact = weights.read(start)[0]
    located, described = base_files.locate(model, weights.untied(model), compact), pretrained.describe(model, start)
    monkeypatch.chdir(tmp_path)
    whole = located.complete(compact)
    assert_same({name: whole[name] for name in model.state_dict()}, model)
    pretrained.write_folder(tmp_path / "out", described, compact)
    assert_same(load_file(tmp_path / "out/model.safetensors"), model)


@pytest.mark.parametrize("way", FOUND)
def test_public_weights_stay_at_the_sites_and_name_the_one_origin(way, tmp_path):
    start = write_start(classifier(way, frozen=False), tmp_path, public=True)
    assert body_in(start) == POOLER
    name, options = FOUND[way]
    origin = f"{name} at revision {PINNED}" if name.startswith("org/") else f"the folder {Path(name).name}"
    origin += " (subfolder text/encoder)" if "subfolder" in options else ""
    assert weights.public_of(weights.read_metadata(start), start).origin == origin


def test_revision_that_differs_in_one_number_is_not_named_as_the_origin(files, tmp_path, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    model, later = classifier("relative path", frozen=False), bert(0)
    model.name_or_path = model.bert.name_or_path = "org/close"
    later.embeddings.word_embeddings.weight.data[50, 0] += 1
    later.save_pretrained(snapshot(tmp_path, "close", LATER, "main"))
    shutil.copytree(files / "local", snapshot(tmp_path, "close", PINNED))
    start = write_start(model, tmp_path, public=True)
    assert weights.public_of(weights.read_metadata(start), start).origin == f"org/close at revision {PINNED}"


def test_relative_path_is_found_after_the_script_has_changed_its_directory(files, tmp_path, monkeypatch):
    monkeypatch.setenv("PWD", str(files))
    model = classifier("relative path")
    monkeypatch.chdir(tmp_path)
    assert body_in(write_start(model, tmp_path)) == POOLER


def test_two_models_of_one_repository_each_have_their_folder():
    load = partial(transformers.BertModel.from_pretrained, "org/nested", add_pooling_layer=False)
    both = torch.nn.ModuleList([load(), load(subfolder="text/encoder")]).requires_grad_(False)
    assert [folder.path.name for folder in matching_folders(both)] == [PINNED, "encoder"]
    assert frozen_base(both).names == both.state_dict().keys()


def test_new_tokens_travel_though_a_later_revision_has_as_many(tmp_path):
    founder, site = classifier("tag"), classifier("tag")
    for model in (founder, site):
        model.resize_token_embeddings(104, mean_resizing=False)
    start = write_start(founder, tmp_path)
    assert body_in(start) == POOLER | {WORDS}
    assert_accepts(start, founder, site)


def test_new_tokens_travel_though_the_other_weights_fit_a_revision_with_as_many(files, tmp_path, monkeypatch):
    """Both revisions fit all weights but the embeddings, and these begin with the same numbers."""
    founder, site, later = classifier("relative path"), classifier("relative path"), bert(0)
    for model in (later, founder, site):
        model.resize_token_embeddings(104, mean_resizing=False)
    later.save_pretrained(snapshot(tmp_path, "grown", LATER, "main"))
    shutil.copytree(files / "local", snapshot(tmp_path, "grown", PINNED))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    founder.name_or_path = founder.bert.name_or_path = "org/grown"
    start = write_start(founder, tmp_path)
    assert body_in(start) == POOLER | {WORDS}
    assert_accepts(start, founder, site)


def test_vocabulary_of_a_later_revision_does_not_make_the_embeddings_new(files, tmp_path, monkeypatch):
    model = classifier("tag")
    shutil.copytree(files / "hub", tmp_path / "hub", ignore=shutil.ignore_patterns("*.safetensors"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    assert not unmatched(model).new
    model.resize_token_embeddings(102, mean_resizing=False)
    assert unmatched(model).new == {model.get_input_embeddings().weight}


@pytest.mark.parametrize("way", NOT_FOUND)
def test_small_base_travels_if_its_files_are_not_found(way, tmp_path):
    assert_accepts(write_start(model := classifier(way), tmp_path), model, classifier(way))


def test_model_that_took_only_its_configuration_from_a_folder_travels(tmp_path):
    config = transformers.AutoConfig.from_pretrained("local")
    founder, site = (transformers.AutoModel.from_config(config) for _ in range(2))
    for model in (founder, site):
        model.encoder.requires_grad_(False)
    assert_accepts(write_start(founder, tmp_path), founder, site)


@pytest.mark.parametrize(("way", "runs"), [("cache_dir", 2), ("tag", 1)])
def test_second_run_finds_the_random_part_of_a_large_base_without_files(way, runs, tmp_path, monkeypatch):
    models = []

    def run_in_this_process(command, variables, home, cwd):
        models.append(model := classifier(way))
        with monkeypatch.context() as patch, suppress(SystemExit):
            for name, value in variables.items():
                patch.setenv(name, value)
            with p2pnode.attach(model, torch.optim.SGD(model.classifier.parameters()), unfreeze=False):
                pass
        return 0

    monkeypatch.setattr(pretrained_files, "_SMALL_BYTES", 5_000)
    monkeypatch.setattr(description, "_run", run_in_this_process)
    _, found = description.describe([sys.executable], {})
    write_parts(start := tmp_path / "start", found)
    assert len(models) == runs
    assert body_in(start) == POOLER
    assert_accepts(start, models[-1], classifier(way))


@pytest.mark.parametrize(("way", "revision"), [("tag", PINNED), ("cache_dir", None)])
def test_adapter_brings_the_pooler_and_names_the_revision_of_its_base(way, revision, tmp_path):
    model, tokens = with_adapter(classifier(way)).eval(), torch.arange(8)[None]
    assert_accepts(start := write_start(model, tmp_path), model, with_adapter(classifier(way)))
    pretrained.write_folder(tmp_path / "out", pretrained.describe(model, start), weights.read(start)[0])
    assert json.loads((tmp_path / "out/adapter_config.json").read_text())["revision"] == revision
    loaded = peft.PeftModel.from_pretrained(classifier(way), tmp_path / "out").eval()
    torch.testing.assert_close(loaded(tokens).logits, model(tokens).logits, rtol=0, atol=0)


def test_export_of_a_folder_says_how_to_find_a_base_in_another_cache(files, tmp_path, monkeypatch):
    model = classifier("cache_dir")
    weights.write(start := tmp_path / "start", model, {}, weights.frozen(model).keys() - POOLER)
    export = partial(pretrained.write_folder, tmp_path, pretrained.describe(model, start), weights.read(start)[0])
    with raises("export.pretrained-model-does-not-load"):
        export()
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(files / "other-cache"))
    export()
    assert_same(load_file(tmp_path / "model.safetensors"), model)


def test_lost_file_of_a_subfolder_is_requested_at_its_revision(files, tmp_path):
    lost = snapshot(tmp_path, "nested", PINNED) / "text/encoder/model.safetensors"
    assert base_files.File(path=lost, repository="org/nested").fetched() == files / "hub" / lost.relative_to(tmp_path)
