"""Installs ByzFL, and lets its own clients and server train one of our tasks."""

import subprocess
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.app import BenchFailed
from p2pnode.training.tasks.builtin_data import LABELS

VERSION = "0.0.11"
LIBRARY = Path(sys.prefix) / f"byzfl-{VERSION}"
"""ByzFL is installed here without its dependencies. The folder is not on the path, so no other command sees it."""

type Party = Any
"""A client or the server. ByzFL has no annotations."""


def install() -> None:
    """Installs ByzFL into `LIBRARY`, unless it is there."""
    if (LIBRARY / "byzfl").is_dir():
        return
    print(f"installing byzfl {VERSION} into {LIBRARY} (once)", file=sys.stderr)
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(LIBRARY)]
    if subprocess.run([*command, f"byzfl=={VERSION}"], stdout=2, check=False).returncode:
        raise BenchFailed("ByzFL is not installed: see above. Remedy: check the network")


def imported(module: str = "byzfl") -> ModuleType:
    """Imports ByzFL without its package `benchmark`, which alone needs torchvision and downloads data sets."""
    if str(LIBRARY) not in sys.path:
        sys.path.append(str(LIBRARY))
    sys.modules.setdefault("byzfl.benchmark", ModuleType("byzfl.benchmark"))
    return import_module(module)


def new_client(model: str, loss: str, momentum: float, batches: DataLoader[Any]) -> Party:
    """Returns an honest client. The names are those of a model of ByzFL, and of a loss of `torch.nn`."""
    settings = {"model_name": model, "loss_name": loss, "momentum": momentum, "training_dataloader": batches}
    unused = {"LabelFlipping": False, "nb_labels": LABELS, "store_per_client_metrics": False}
    return imported().Client({"device": "cpu", **settings, **unused})


def stages_of(rule: str, f: int) -> list[dict[str, object]]:
    """Returns ByzFL's settings of a rule such as `NNM+TrMean`. The pre-aggregators come first."""
    return [{"name": name, "parameters": {"f": f}} for name in rule.split("+")]


def new_server(model: str, rule: str, f: int, step_size: float, test: DataLoader[Any]) -> Party:
    """Returns a server with a constant step size."""
    *before, last = stages_of(rule, f)
    settings = {"model_name": model, "aggregator_info": last, "pre_agg_list": before, "test_loader": test}
    descent = {"optimizer_name": "SGD", "learning_rate": step_size}
    constant = {"weight_decay": 0.0, "milestones": [], "learning_rate_decay": 1.0}
    return imported().Server({"device": "cpu", **settings, **descent, **constant})


def next_momenta(server: Party, clients: Sequence[Party]) -> list[Tensor]:
    """Returns the clients' vectors for a step of DSGD, as ByzFL's own benchmark computes them."""
    model = server.get_dict_parameters()
    for client in clients:
        client.set_model_state(model)
        client.compute_gradients()
    return [client.get_flat_gradients_with_momentum() for client in clients]
