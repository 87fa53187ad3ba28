"""Makes one export of each kind by the real command's code, from a home whose runs are signed without training."""

import json
from dataclasses import asdict
from functools import partial
from unittest.mock import patch

import numpy as np
import peft
import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import nn

import p2pnode
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.leave_one_out import left_out_runs
from p2pnode.export.set_export import export_with_set
from p2pnode.export.set_files import weights_in
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.training.parameters import weights
from tests.exports.edits import Export
from tests.loopback import found_network
from tests.loops import as_if_loaded
from tests.model_sets import begin, finish

X = 3 * torch.randn(12, 3, generator=torch.Generator().manual_seed(0))

COLUMNS = [{"name": name} for name in "uvw"]
SCHEMA = {"columns": COLUMNS, "statistics": "agreed", "classes": ["x", "y", "z"]}
TABLE = {"columns": COLUMNS, "statistics": "agreed", "target": {"name": "y", "categories": ["no", "yes"]}}

PERSONAL = ("offset",)
"""The endings of the names of the weights that each site has for itself."""


class Config(transformers.PretrainedConfig):
    model_type = "scored"

    def __init__(self, gain=1.0, **more):
        super().__init__(**more)
        self.gain = gain


class Scorer(transformers.PreTrainedModel):
    """Has a setting, running statistics, tied weights and a buffer of each site's own. All decide its answers."""

    config_class = Config

    def __init__(self, config):
        super().__init__(config)
        self.inner, self.norm, self.head = nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3)
        self.last = nn.Linear(3, 3, bias=False)
        self.last.weight = self.head.weight
        self.register_buffer("offset", torch.zeros(3))
        self.post_init()

    def forward(self, x):
        return self.last(self.head(self.norm(self.inner(x)))) * self.config.gain + self.offset


def scorer():
    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = Scorer(Config(gain=2.0))
        for parameter in model.parameters():
            parameter.normal_()
    return model


def adapted():
    return peft.get_peft_model(scorer(), peft.LoraConfig(target_modules=["inner"], r=2))


def gpt():
    sizes = {"vocab_size": 9, "n_embd": 4, "n_layer": 1, "n_head": 1, "n_positions": 32}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1))
    model.generation_config.max_new_tokens = 3
    return model


def table():
    return nn.Sequential(nn.Linear(3, 2))


def _exported(folder, make, name, *, with_set, schema):
    """Returns the paths of an export and of its genesis. Each run has other weights, and other common statistics."""
    model, task = make(), "table" if make is table else "script"
    training = {"task": task, "data": schema} | ({} if make is table else {"model": asdict(weights.fingerprint(model))})
    start = None if make is table else weights.to_safetensors(model, {}, base=as_if_loaded(model))
    recipe, scoring = {"name": "consensus"}, {"leave_one_out": with_set}
    main, homes = found_network(folder / "net", 4, 1, recipe=recipe, training=training, start=start, scoring=scoring)
    keys = {home.path.name: NodeKey.load(home.key, lambda: b"") for home in homes}
    for genesis in (main, *(left_out_runs(main).values() if with_set else ())):
        begin(homes[0], genesis)
        with torch.no_grad():
            for tensor in (*(module := make()).parameters(), *module.buffers()):
                if tensor.is_floating_point() and (tensor.requires_grad or not isinstance(tensor, nn.Parameter)):
                    tensor += torch.rand_like(tensor)
        scaler = Scaler(*map(tuple, (1 + torch.rand(2, 3)).tolist()))
        with patch("p2pnode.sitedata.site.scaler_of", return_value=scaler):
            finish(homes[0], genesis, module, keys, PERSONAL)
    (out := folder / "out" / name).parent.mkdir()
    if out.suffix == ".onnx":
        from p2pnode.export.onnx_export import export_onnx

        export_onnx(homes[0], out)
    else:
        assert "certificate" in export_with_set(homes[0], out, folder=not out.suffix)
    main.save(genesis := folder / "genesis.json")
    return out, genesis


def _as_earlier_release(out, *, with_set):
    """Leaves in the folders what an earlier release wrote: no outline, and only the metadata that a set needs."""
    kept = ("format", *(("network", "leave_one_out", "left_out", "main_network", "data") if with_set else ()))
    for file in out.parent.rglob("*.safetensors"):
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        save_file(tensors, file, {key: value for key, value in _metadata(file).items() if key in kept})


def _metadata(file):
    with safe_open(file, "pt") as opened:
        return opened.metadata() or {}


def _loaded(out, make):
    """Returns the module that a user gets from an export by the libraries alone."""
    if make is adapted and out.is_dir():
        if not all((out / name).exists() for name in ("adapter_config.json", "adapter_model.safetensors")):
            raise FileNotFoundError(out)  # peft would ask the Hub for it.
        return peft.PeftModel.from_pretrained(scorer(), out).eval()
    if out.is_dir():
        return type(make()).from_pretrained(out).eval()
    (module := make()).load_state_dict(load_file(out), strict=False)
    return module.eval()


def _answer(out, make):
    torch.manual_seed(0)  # for the weights that a file lacks
    module, data = _loaded(out, make), json.loads(_metadata(weights_in(out)).get("data", "{}"))
    with torch.no_grad():
        if make is gpt:
            words = torch.tensor([[2, 3, 4]])
            return module(words).logits.tolist(), module.generate(words).tolist()
        scaled = (X - torch.tensor(data.get("centre", 0))) / torch.tensor(data.get("scale", 1))
        return module(scaled).tolist(), data.get("schema", {}).get("classes")


def _predicted(out, make, genesis=None):
    if make is table:
        found = p2pnode.predict(out, out.parents[1] / "new.csv", genesis=genesis)
    else:
        torch.manual_seed(0)
        try:
            module = _loaded(out, make)
        except Exception:  # The user builds it by the script's code then.
            module = make()
        found = p2pnode.predict(out, X, module, outputs="logits", scale=True, genesis=genesis)
    return found.answer.tolist(), found.support.tolist(), found.rests_on.tolist(), found.classes


def of_module(folder, make, name="m.safetensors", *, with_set=False, earlier=False):
    schema = TABLE if make is table else SCHEMA
    with patch.object(weights, "_SAVING_MIN", 1 if make is adapted else 2**20):
        out, genesis = _exported(folder, make, name, with_set=with_set, schema=schema)
    if earlier:
        _as_earlier_release(out, with_set=with_set)
    (folder / "new.csv").write_text("u,v,w\n" + "".join(",".join(map(str, row)) + "\n" for row in X.tolist()))
    if with_set:
        return Export(out, genesis, partial(_predicted, out, make), partial(_predicted, out, make, genesis))
    if make is not table:
        return Export(out, genesis, partial(_answer, out, make))
    return Export(out, genesis, partial(_of_graph if out.suffix == ".onnx" else _of_table, out))


def _of_table(out):
    model = TableModel.load(out)
    return model.predict(X.double().numpy()).tolist(), model.schema.target.classes


def _of_graph(out):
    from tests.onnx_runs import run

    (found,) = run(out.read_bytes(), [dict(zip("uvw", np.array(X.T.tolist()), strict=True))])
    return [values.tolist() for values in found.values()]


KINDS = {
    "file": partial(of_module, make=scorer),
    "compact file": partial(of_module, make=adapted),
    "table": partial(of_module, make=table),
    "ONNX": partial(of_module, make=table, name="m.onnx"),
    "folder": partial(of_module, make=scorer, name="m"),
    "folder of GPT-2": partial(of_module, make=gpt, name="m"),
    "adapter": partial(of_module, make=adapted, name="m"),
    "earlier folder": partial(of_module, make=scorer, name="m", earlier=True),
    "earlier adapter": partial(of_module, make=adapted, name="m", earlier=True),
    "set of files": partial(of_module, make=scorer, with_set=True),
    "set of tables": partial(of_module, make=table, with_set=True),
    "set of folders": partial(of_module, make=scorer, name="m", with_set=True),
    "set of adapters": partial(of_module, make=adapted, name="m", with_set=True),
    "earlier set of folders": partial(of_module, make=scorer, name="m", with_set=True, earlier=True),
}
"""Each function takes an empty folder, and returns an `Export`."""
