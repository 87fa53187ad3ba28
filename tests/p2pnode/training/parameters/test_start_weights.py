import shutil
import sys
from dataclasses import asdict

import pytest
import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, load_model, save_model
from torch import nn
from torch.utils.data import TensorDataset

import p2pnode
from p2pnode.cli.draft.continuation import certified_models
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.final_weights.saving import final_content
from p2pnode.node.runtime.task_setup import load_start
from p2pnode.storage.start_file import StartFile, write_parts
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.start_weights import Start, start_parts
from tests.loopback import found_network
from tests.loops import results, started, warnings_of
from tests.own_code import modules_as_before  # noqa: F401
from tests.raising import raises

pytestmark = pytest.mark.long


TOKENS = torch.arange(8)[None]
EMBEDDING = "transformer.wte.weight"


def save(folder, seed):
    torch.manual_seed(seed)
    sizes = {"vocab_size": 20_000, "n_embd": 16, "n_layer": 1, "n_head": 1, "n_positions": 8}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A pretrained model of 1.3 MB, nearly all in its embedding."""
    return save(tmp_path_factory.mktemp("models") / "base", 0)


def classifier(folder):
    return transformers.GPT2ForSequenceClassification.from_pretrained(folder, num_labels=3)


def found(folder, model, nodes=1, *, public=True):
    start = StartFile.of(start_parts(model, {}, frozen_base(model).names, public=public)[0])
    training = {"task": "script", "model": asdict(weights.fingerprint(model))}
    recipe = {"name": "consensus", "local_steps": 1}
    return found_network(folder, nodes, 0, steps=2, recipe=recipe, training=training, start=start)[1]


def load(home, model):
    return load_start(home, Genesis.load(home.genesis), model)


def train(model, home):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with p2pnode.attach(model, optimizer, home.path) as network:
        model.requires_grad_()
        while not network.finished:
            model(TOKENS).logits.sum().backward()
            optimizer.step()
        model.transformer.wpe.requires_grad_(False)
    return network.result


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_only_new_and_changed_weights_travel(base, tmp_path, dtype):
    model = classifier(base).to(dtype)
    model.transformer.wpe.weight.data[-1, -1] += 1
    (home,) = found(tmp_path, model)
    travels = {name for name, each in load_file(home.start).items() if each.min() != each.max()}
    assert travels & model.state_dict().keys() == {"score.weight", "transformer.wpe.weight"}
    assert weights.fingerprint(load(home, classifier(base).to(dtype))) == weights.fingerprint(model)


def test_without_the_option_the_file_has_all_weights_and_their_order(base):
    model = classifier(base)
    parts, public_bytes = start_parts(model, {}, set())
    names = list(model.state_dict())
    order = {weights.ORDER: str([names.index(name) for name in sorted(names)]).replace(" ", "")}
    assert b"".join(parts) == weights.to_safetensors(model, order, base=set())
    assert 1_280_000 < public_bytes < 1_300_000


def test_file_states_a_version_that_earlier_releases_refuse(base, tmp_path):
    def sparse():
        model = transformers.GPT2LMHeadModel.from_pretrained(base)
        model.register_buffer("graph", torch.rand(3, 3).to_sparse())
        return model

    (home,) = found(tmp_path, model := sparse())
    with safe_open(home.start, "pt") as file:
        assert file.metadata()["weights_version"] == "4"
    assert weights.read_metadata(home.start)["weights_version"] == "2"
    assert weights.fingerprint(load(home, sparse())) == weights.fingerprint(model)


@pytest.mark.parametrize("frozen", [False, True])
def test_other_revision_is_refused(base, tmp_path, frozen):
    ours, other = classifier(base), classifier(save(tmp_path / "other", 1))
    for model in (ours, other):
        model.transformer.wte.requires_grad_(not frozen)
    (home,) = found(tmp_path / "net", ours)
    with raises("weights.other-pretrained-model", match="folder base"):
        train(other, home)
    assert not home.pretrained.exists()


def test_script_restarts_from_its_own_checkpoint_and_the_final_model_lacks_nothing(base, tmp_path):
    homes = found(tmp_path / "net", first := classifier(base), 2)
    models = [classifier(base) for _ in homes]
    assert all(
        result.certified for result in results(started(train, *each) for each in zip(models, homes, strict=True))
    )
    home, trained = homes[0], models[0].state_dict()
    assert warnings_of(home) == []
    assert not trained[EMBEDDING].equal(first.state_dict()[EMBEDDING])
    assert "certificate" in export_from_home(home, tmp_path / "out.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "out.safetensors"), dict(trained), rtol=0, atol=0)

    write_parts(tmp_path / "next", next(certified_models(home)).start())
    continued = weights.load_weights(classifier(base), weights.Stored(tmp_path / "next"), "next")
    assert weights.start_digest(continued) == weights.start_digest(models[0])

    models[0].save_pretrained(tmp_path / "own")
    assert weights.fingerprint(load(home, classifier(tmp_path / "own"))) == weights.fingerprint(first)


def test_weights_that_are_frozen_later_stay_in_the_final_model(base, tmp_path):
    model = classifier(base)
    model.transformer.wte.requires_grad_(False)
    (home,) = found(tmp_path, model)
    model.requires_grad_(False)
    tensors, _ = final_content(home, Genesis.load(home.genesis), model, 2)
    assert model.state_dict().keys() - tensors.keys() == {EMBEDDING}


def test_copy_in_the_home_is_used_only_if_it_is_sound_and_of_this_network(base, tmp_path):
    (home,) = found(tmp_path / "net", model := classifier(base))
    (other,) = found(tmp_path / "other-net", stranger := classifier(save(tmp_path / "other", 1)))
    Start(other).keep(stranger)
    for damage in (lambda: shutil.copy(other.pretrained, home.pretrained), lambda: home.pretrained.write_bytes(b"x")):
        damage()
        Start(home).keep(load(home, classifier(base)))
        assert weights.start_digest(load(home, classifier(tmp_path / "other"))) == weights.start_digest(model)
    home.pretrained.write_bytes(home.pretrained.read_bytes()[:-4] + bytes(4))
    with raises("weights.damaged-public-copy", match=r"pretrained\.safetensors"):
        load(home, classifier(base))


def test_start_reads_each_weight_for_one_digest(base, tmp_path, monkeypatch):
    models = [classifier(base) for _ in range(2)]
    for model in models:
        model.transformer.wte.requires_grad_(False)
    (home,) = found(tmp_path, models[0])
    fed, feed = [], weights._feed
    monkeypatch.setattr(weights, "_feed", lambda digest, tensor: (fed.append(id(tensor)), feed(digest, tensor)))
    load(home, models[1])
    assert sorted(fed) == sorted(map(id, models[1].parameters()))


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_file_is_never_resident_as_a_whole(tmp_path, monkeypatch):
    def resident():
        with open("/proc/self/status", encoding="utf-8") as status:  # noqa: PTH123
            return 1024 * next(int(line.split()[1]) for line in status if line.startswith("VmRSS"))

    model = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(48)))
    (home,) = found(tmp_path, model)
    seen, assign = [resident()], weights.assign
    monkeypatch.setattr(weights, "_MAPPED_BYTES", 2**21)
    monkeypatch.setattr(weights, "assign", lambda *both: (assign(*both), seen.append(resident())))
    load(home, model)
    assert max(seen) - seen[0] < home.start.stat().st_size / 4


@pytest.mark.usefixtures("modules_as_before")
def test_own_task_leaves_its_public_weights_out_and_a_built_in_one_is_refused(base, tmp_path, call):
    code = f"import transformers as t\ndef tuned(): return t.GPT2ForSequenceClassification.from_pretrained('{base}')"
    (tmp_path / "tuned.py").write_text(code, encoding="utf-8")
    init = ("init", tmp_path / "net", "--address=a=127.0.0.1:1", "--public-weights")
    assert "only your own script or task" in call(*init)[2]
    assert call(*init, f"--task={tmp_path}/tuned.py:tuned")[0] == 0
    home = Home(tmp_path / "net/a")
    assert home.start.stat().st_size < 5_000
    load(home, transformers.GPT2ForSequenceClassification.from_pretrained(base))


def test_fit_takes_the_model_that_it_has_trained_again(tmp_path):
    def pretrained():
        body = nn.Linear(4, 8)
        body.name_or_path = str(tmp_path)
        load_model(body, tmp_path / "model.safetensors")
        return nn.Sequential(body, nn.Linear(8, 2))

    save_model(nn.Linear(4, 8), tmp_path / "model.safetensors")
    (home,) = found(tmp_path / "net", model := pretrained())
    assert "0.weight" not in load_file(home.start)
    data = TensorDataset(x := torch.randn(64, 4), (x[:, 0] > 0).long())
    for _ in range(2):  # as after each change of the network
        assert p2pnode.fit(model, data, nn.CrossEntropyLoss(), home.path).result.certified
