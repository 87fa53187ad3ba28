"""Trains a model in a real network, exports it in each format, and loads each export without p2pnode."""

from contextlib import nullcontext
from unittest.mock import patch

import numpy as np
import torch
import transformers
from safetensors.torch import load_file

import p2pnode
from p2pnode.errors import ConfigError
from p2pnode.export.trained_model import export_from_home
from p2pnode.training.parameters import weights
from tests.exports import models
from tests.loops import homes_for

FORMATS = ("file", "compact", "folder", "onnx")

SAME = "answers the same"

SIZES = ((1, 1), (2, 5), (33, 40), (3, 150), (450, 3))
"""The rows and the length of each batch that an export must answer. No export has seen them."""


def true_refusals(case, kind):
    """Returns the codes of the errors whose cause is true of this model in this format."""
    parts = set(case.parts)
    if kind == "onnx":
        return {"export.onnx-depends-on-size", "export.onnx-outputs-differ"} if parts & {"in pieces", "cut off"} else ()
    has_lost_base = case.adapter and case.compact and "moving teacher" in parts
    is_plain = case.adapter is None and case.body not in models.OF_TRANSFORMERS
    is_tied_again = case.adapter is None and "own head" in parts and transformers.__version__.startswith("4.")
    if kind == "folder" and (is_plain or has_lost_base or is_tied_again or {"wrapped", "batch norm"} <= parts):
        return {"export.folder-unsupported"}
    return ()


def is_right(outcome):
    return outcome == SAME or outcome.startswith("refused")


def outcomes(case, folder, kinds=FORMATS):
    """Returns, for each format, how the export of this model compares with the model that the network certified."""
    # A base with random weights never stays at the sites: the founder's command builds it twice, and notices that.
    is_compact = case.compact and "random base" not in case.parts
    with patch.object(weights, "_SAVING_MIN", 1) if is_compact else nullcontext():
        home, model = trained(case, folder / "net")
        batches = [models.batch(models.samples(case, *size)) for size in SIZES]
        examples = [(batch, _answer(model, batch)) for batch in batches]
        return {kind: _outcome(case, kind, home, folder / kind, examples) for kind in kinds}


def trained(case, folder):
    torch.manual_seed(case.seed)
    (home,) = homes_for(models.build(case).train(), folder, rounds=1)
    model, batch = models.build(case).train(), models.batch(models.samples(case, 16))
    optimizer = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], 0.05)
    moving = [name for part, name in (("moving buffer", "mean"), ("moving teacher", "teacher")) if part in case.parts]
    personal = [name for name in model.state_dict() if name.rpartition(".")[2] in moving]
    with p2pnode.attach(model, optimizer, home.path, personal=personal) as network:
        while not network.finished:
            models.loss(model(batch)).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert network.result.certified
    return home, model


def _outcome(case, kind, home, out, examples):
    try:
        result, loaded = _export(case, kind, home, out)
    except ConfigError as error:
        return f"{'refused' if error.code in true_refusals(case, kind) else 'FALSELY refused'}: {error.code}"
    if "uncertified" in result:
        return f"UNSIGNED: {result['uncertified']}"
    return _difference(loaded, examples) or SAME


def _difference(loaded, examples):
    for batch, expected in examples:
        found = _answer(loaded, batch) if isinstance(loaded, torch.nn.Module) else loaded(batch)
        if found.shape != expected.shape or not np.allclose(found, expected, atol=1e-3, rtol=1e-4):
            return f"DIFFERS for {list(batch.shape)}"
    return None


def _export(case, kind, home, out):
    """Returns the result of an export, and the module that its user loads, or a function that runs its graph."""
    if kind == "onnx":
        from p2pnode.export.onnx_export import export_onnx
        from tests.onnx_runs import run

        code = out.with_name(f"task_{case.seed}.py")
        code.write_text(f"from tests.exports.models import Case, task_of\ntask = task_of({case!r})\n")
        result = export_onnx(home, out, f"{code}:task")
        return result, lambda batch: next(iter(run(out.read_bytes(), [{"input": batch.numpy()}])[0].values()))
    result = export_from_home(home, out, folder=kind == "folder", compact=kind == "compact")
    if kind != "folder":
        (model := models.build(case)).load_state_dict(load_file(out), strict="without" not in result)
    elif case.adapter is None:
        model = models.wrapped(case, type(models.base(case)).from_pretrained(out))
    else:
        import peft

        model = models.wrapped(case, peft.PeftModel.from_pretrained(models.base(case), out))
    return result, model


def _answer(model, batch):
    with torch.no_grad():
        return models.logits(model.eval()(batch)).numpy()
