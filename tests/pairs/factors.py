"""What the search of pairs varies, and how a choice becomes a command.

A factor is an option with a value. A row is a dictionary of factors, with the kind of network under "kind".
"""

import random
import shlex
import shutil
import sys
import tomllib
from itertools import product
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.settings import check
from p2pnode.config.settings.table import OPTIONS
from p2pnode.sitedata.site import data_metadata
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.task import table_module
from p2pnode.training.tasks.task import digits_network
from tests.pairs import own_code

KINDS = ("task", "table", "script")

RECIPES = ("consensus", "trimmed", "resam")
"""One in rounds, one that exchanges models, and one that exchanges gradients."""

SUPPLIED = {
    "recipe": (),
    "task": ("own_code.py:split", "own_code.py:unsplit", "regression"),
    "data_dir": ("data",),
    "start": ("start",),
    "setting": ("lr=0.02",),
}
"""The values of the settings without an example that a row can hold. Each of `RECIPES` has a search of its own."""

OF_THE_TESTNET = {
    "byzantine": 1,
    "f": 1,
    "attack": "sign-flip",
    "poisoned_share": 0.1,
    "poison_target": "alie",
    "relay": True,
    "perturb": "faults.toml",
    "compare": True,
    "evaluations": 1,
    "model": "mlp",
    "ignore": "b",
    "standardize": True,
}

NOT_VARIED = {
    "every row has them": ("out", "nodes", "stall", "table", "target", "schema"),
    "they only say how to read files": (
        "columns",
        "categories",
        "classes",
        "confirm",
        "decimal",
        "encoding",
        "group",
        "test-table",
    ),
    "they need tables with other outcomes; `scripts/bench outcomes` runs those": ("time", "counts", "exposure"),
    "they need root or an image": ("engine", "link-mbit", "link-delay", "image"),
    "it needs a GPU; `tests/devices` runs it": ("device",),
    "they only show the run": ("json", "page", "tensorboard", "help-all"),
    "random faults have limits in seconds": ("perturb-seed",),
}

FACTORS = [
    *((name, value) for name, one in OPTIONS.items() for value in SUPPLIED.get(name, (one.setting.example,))),
    *OF_THE_TESTNET.items(),
]

COMPANY = {"circle": {"nodes": 10, "broadcast": "shown"}}
"""What a factor brings that no refusal asks for: a circle must be smaller than the network."""

NODES, NODES_MAX, STEPS = 5, 12, 4

PERTURBED_STEPS = 16
"""Further steps with `--perturb`: the run must last until the testnet has noticed its first one."""

_FAULTS = 'recover_s = 100.0\n[[perturbation]]\nkind = "kill"\nnodes = ["node1"]\nat_step = 1\nfor_s = 0.0\n'

_SCHEMA = """statistics = "schema"
target = { name = "y", categories = ["no", "yes"] }
columns = [{ name = "a", centre = 1.0, scale = 2.0 }, { name = "b", centre = 1.0, scale = 2.0 }]
"""


def flag(name):
    return "--" + name.replace("_", "-")


def row_of(kind, recipe, *factors):
    """With the company of its factors. Without a recipe, the command chooses one."""
    company = {key: value for name, _ in factors for key, value in COMPANY.get(name, {}).items()}
    return {"kind": kind, **({"recipe": recipe} if recipe else {}), **company, **dict(factors)}


def without(row, *names):
    return {name: value for name, value in row.items() if name not in names}


def factors_of(row):
    return [one for one in FACTORS if row.get(one[0]) == one[1]]


def steps_of(row):
    return row.get("steps", STEPS) + PERTURBED_STEPS * ("perturb" in row)


def words(row, out="net"):
    """The arguments of `p2pnode`, in a folder of `write_inputs`."""
    options = {"nodes": NODES, "byzantine": 0} | without(row, "kind") | {"steps": steps_of(row)}
    if "start" in row:
        options["start"] = f"start-{_model_of(row)}.safetensors"
    line = ["testnet", "--out", out]
    if row["kind"] == "table":
        line += [word for site in range(options.pop("nodes")) for word in ("--table", f"{site}.csv")]
        line += ["--target", "y"] * ("schema" not in row) + ["--no-compare"] * ("compare" not in row)
    for name, value in options.items():
        line += OPTIONS[name].words(value) if name in OPTIONS else [flag(name), *[str(value)] * (value is not True)]
    if row["kind"] == "script":  # which is balanced by a call of its own
        line += ["--", sys.executable, "own_code.py", *["balanced"] * ("balance" in row)]
    return line


def command(row):
    return shlex.join(["p2pnode", *words(row)]).replace(sys.executable, "python")


def _model_of(row):
    if row["kind"] == "table":
        return f"{row.get('model', 'linear')}{1 if 'ignore' in row else 2}"
    return "own_code" if row["kind"] == "script" else row.get("task", "digits").partition(".")[0]


def write_inputs(folder):
    """The files that rows name."""
    (folder / "data").mkdir(parents=True, exist_ok=True)
    shutil.copy(Path(own_code.__file__), folder)
    texts = {"data/seed.txt": "7", "faults.toml": _FAULTS, "schema.toml": _SCHEMA}
    chance = random.Random(0)
    for site in range(NODES_MAX):
        cells = [(chance.gauss(1, 2), chance.gauss(1, 2)) for _ in range(100 + 6 * site)]
        rows = [f"{a:.3f},{b:.3f},{'yes' if a + chance.gauss(0, 3) > 2 else 'no'}\n" for a, b in cells]
        texts[f"{site}.csv"] = "a,b,y\n" + "".join(rows)
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    torch.manual_seed(5)
    models = {"digits": digits_network(), "own_code": own_code.model(), "regression": nn.Linear(2, 1, bias=False)}
    for name, model in models.items():
        save_file(model.state_dict(), folder / f"start-{name}.safetensors")
    for kind, inputs in product(("linear", "mlp"), (1, 2)):  # as `p2pnode export` writes them
        values = tomllib.loads(_SCHEMA)
        schema = check(DataSchema, values | {"columns": values["columns"][:inputs]}, "schema").with_model(kind)
        metadata = data_metadata(schema, Scaler.of_schema(schema))
        save_file(table_module(schema).state_dict(), folder / f"start-{kind}{inputs}.safetensors", metadata)
