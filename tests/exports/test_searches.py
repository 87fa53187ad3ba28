"""Samples of the searches of `scripts/soak exports`, and the faults that they must find."""

import json

import pytest
import torch
from safetensors.torch import load_file

import p2pnode
from p2pnode.export.set_files import model_without, weights_in
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.final_weights import pretrained
from p2pnode.node.rounds.certified import folder_metadata
from p2pnode.training.parameters import weights
from tests.exports import answers, edits, kinds
from tests.exports.models import Case
from tests.own_code import modules_as_before  # noqa: F401
from tests.raising import raises

pytestmark = pytest.mark.nightly


REFUSED = "refused: export.folder-unsupported"

BUFFERS = Case(0, "dense", ("batch norm", "moving buffer", "random buffer", "tied"), "lora", compact=True)


@pytest.mark.parametrize(
    ("case", "as_file", "as_folder"),
    [
        (BUFFERS, answers.SAME, answers.SAME),
        (Case(1, "convolutional", ("random base",), "lora"), answers.SAME, answers.SAME),
        (Case(2, "dense", ("moving teacher",), "lora", compact=True), answers.SAME, REFUSED),
        (Case(3, "dense", ("unsaved buffer",)), answers.SAME, REFUSED),
        (Case(4, "resnet", ("wrapped", "batch norm")), answers.SAME, REFUSED),
    ],
    ids=lambda value: "+".join(value.parts) if isinstance(value, Case) else "",
)
def test_export_answers_as_the_certified_model_or_says_why_not(tmp_path, case, as_file, as_folder):
    assert answers.outcomes(case, tmp_path, ["compact", "folder"]) == {"compact": as_file, "folder": as_folder}


def test_folder_has_the_copies_of_weights_that_only_the_script_ties(tmp_path):
    assert answers.outcomes(Case(0, "gpt", ("shared layer",)), tmp_path, ["folder"]) == {"folder": answers.SAME}


def test_home_of_an_earlier_release_exports_the_buffers_that_training_moved(tmp_path, monkeypatch):
    monkeypatch.setattr(pretrained, "_possibly_random", lambda *_: [])
    moved = Case(0, "dense", ("batch norm", "moving buffer"), "lora")
    assert answers.outcomes(moved, tmp_path / "moved", ["folder"]) == {"folder": answers.SAME}
    assert answers.outcomes(BUFFERS, tmp_path / "random", ["folder"])["folder"].startswith("DIFFERS")


@pytest.fixture(scope="module")
def adapters(tmp_path_factory):
    torch.manual_seed(0)
    return kinds.KINDS["set of adapters"](tmp_path_factory.mktemp("set"))


def judged(export, *names):
    """Returns the verdicts on these edits of the model without the last member. Each must alter an answer."""
    folder = model_without(export.model, "node3")
    chosen = [edit for edit in edits.edits(export, 0) if edit.file.parent == folder and edit.what.endswith(names)]
    found = list(edits.verdicts(export, chosen))
    assert [alters for _, alters, _ in found] == [True] * len(names)
    return [verdict for _, _, verdict in found]


def test_edit_of_a_set_fails_the_check_or_is_named(adapters):
    names = "running_var changed", "running_var removed", "offset changed", "data: scale changed"
    assert judged(adapters, *names) == [edits.FAILS, edits.NAMED, edits.NAMED, edits.FAILS]


def test_search_finds_a_check_that_accepts_any_metadata(adapters, monkeypatch):
    monkeypatch.setattr(folder_metadata, "are_signed", lambda *_: True)
    assert judged(adapters, "data: scale changed") == [edits.UNNOTICED]


@pytest.fixture
def edited(adapters):
    """Yields the weights' file of one model of the set, and restores it afterwards."""
    content = (file := weights_in(model_without(adapters.model, "node3"))).read_bytes()
    yield file
    file.write_bytes(content)


def verify(call, export):
    return call("verify-model", export.model, "--genesis", export.genesis)


def test_metadata_cannot_bring_their_own_outline(adapters, edited, call):
    tensors, metadata = weights.read(edited)
    stated = json.loads(metadata[folder_metadata.OUTLINE])
    stated["metadata"]["data"] = data = metadata["data"].replace('"x"', '"w"')
    for outline in (json.dumps(stated), "[", "[[]]", "null"):
        weights.write_tensors(edited, tensors, metadata | {"data": data, folder_metadata.OUTLINE: outline})
        code, out, _ = verify(call, adapters)
        assert (code, "the metadata of its weights are not those" in out) == (1, True)


def test_folder_of_an_earlier_release_verifies_with_remarks_on_its_scaler_and_its_statistics(adapters, edited, call):
    tensors, metadata = weights.read(edited)
    del metadata[folder_metadata.OUTLINE]
    weights.write_tensors(edited, tensors, metadata)
    with pytest.warns(UserWarning, match="unsigned") as caught:
        adapters.predict()
    assert any(" data, " in str(each.message) and "scaler" in str(each.message) for each in caught)

    weights.write_tensors(
        edited, {name: each for name, each in load_file(edited).items() if "norm" not in name}, metadata
    )
    code, out, _ = verify(call, adapters)
    assert (code, "unsigned in the set, data, " in out, "running_var: the folder lacks" in out) == (0, True, True)
    with pytest.warns(UserWarning, match="unsigned"), raises("weights.other-frozen-base", match="running_mean"):
        adapters.predict()
    with pytest.warns(UserWarning, match="running_mean"):
        adapters.answer()


def test_predict_refuses_another_base_of_an_adapter(adapters):
    (module := kinds.adapted()).base_model.model.head.bias.data += 1
    with pytest.warns(UserWarning, match="unsigned"), raises("weights.other-frozen-base", match="head.bias"):
        p2pnode.predict(adapters.model, kinds.X, module, outputs="logits", scale=True, genesis=adapters.genesis)


@pytest.mark.usefixtures("modules_as_before")
def test_graph_of_a_packed_recurrent_network_with_an_adapter_answers_at_any_size(tmp_path):
    case = Case(0, "recurrent", ("two layers", "both ways", "packed", "tied"), "lora")
    assert answers.outcomes(case, tmp_path, ["onnx"]) == {"onnx": answers.SAME}


def test_folder_replaces_only_the_files_of_an_earlier_export(tmp_path):
    home, _ = answers.trained(Case(0, "gpt", ()), tmp_path / "net")
    (out := tmp_path / "out").mkdir()
    for name in ("config.json", "model.safetensors"):
        (out / name).write_text("mine")
        with raises("file.exists", match=name):
            export_from_home(home, out, folder=True)
        assert (out / name).read_text() == "mine"
        (out / name).unlink()
    (out / "tokenizer.json").write_text("mine")
    assert export_from_home(home, out, folder=True) == export_from_home(home, out, folder=True)
