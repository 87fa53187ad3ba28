"""Runs a script in this process: alone, or as the only site of a network whose rounds change nothing."""

import gc
import io
import json
import runpy
import signal
import tempfile
import warnings
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

import p2pnode
from p2pnode.monitoring.log import events_in, read_log
from tests.loops import EXACT, homes_for
from tests.oracle.source import source_of

FILE = "train.py"

PATIENCE_S = 60
"""Only a script that hangs takes so long."""

NO_NETWORK = SimpleNamespace(common_model=nullcontext)


@dataclass
class Run:
    """What a script has left behind.

    Attributes:
        weights: the model's parameters and buffers by name.
        hooks: the places with a hook or a replaced method, in the model and in its copies.
        replicas: the number of their layers that are still alive.
        messages: the lines of the terminal, and the events of the node's log.
    """

    error: BaseException | None = None
    weights: dict = field(default_factory=dict)
    hooks: set = field(default_factory=set)
    replicas: int = 0
    messages: list = field(default_factory=list)


def plain(script):
    return _run(script, lambda *_, **__: nullcontext(NO_NETWORK))


def rounded(script):
    """A plain run that moves each parameter by about one unit in the last place after each round."""

    def attach(_, model, optimizer, **__):
        steps, generator = count(1), torch.Generator().manual_seed(0)

        def disturb(*_):
            for each in model.parameters() if next(steps) % script.local_steps == 0 else ():
                each.data.mul_(1 + 2**-23 * torch.randint(-1, 2, each.shape, generator=generator).to(each.device))

        optimizer.register_step_post_hook(disturb)
        return nullcontext(NO_NETWORK)

    return _run(script, attach)


def attached(script, **overruled):
    homes, networks = [], []

    def attach(folder, model, optimizer, **options):
        module = model.module if isinstance(model, nn.DataParallel) else getattr(model, "_orig_mod", model)
        recipe = {"local_steps": script.local_steps, "outer_lr": 1.0, "gradient_weighting": True, **EXACT}
        with torch.random.fork_rng(devices=[]):
            homes.extend(homes_for(module, folder / "network", rounds=script.rounds, **recipe))
        networks.append(p2pnode.attach(model, optimizer, homes[0].path, **options, **overruled))
        return networks[0]  # it outlives the block, as in a script

    def logged():
        return [json.dumps(event, ensure_ascii=False) for home in homes for event in events_in(read_log(home.log))]

    return _run(script, attach, logged)


def _run(script, attach, logged=list):
    run, terminal = Run(), io.StringIO()
    if any("compiled" in part.traits for part in script.parts):
        torch.compiler.reset()
    with tempfile.TemporaryDirectory(prefix="oracle-") as folder:
        file = Path(folder, FILE)
        file.write_text(source_of(script), encoding="utf-8")
        given = {"attach": partial(attach, file.parent), "DEVICE": torch.device(script.device)}
        try:
            with _in_time(), redirect_stdout(terminal), redirect_stderr(terminal), warnings.catch_warnings():
                names = runpy.run_path(str(file), given, "__main__")
        except (Exception, SystemExit) as error:
            run.error = error
        else:
            run.weights, run.hooks = _weights(names["model"]), set(_hooks({"net": names["net"], **names["kept"]}))
            run.replicas = _alive(names["replicas"])
        run.messages = terminal.getvalue().splitlines() + logged()
    return run


@contextmanager
def _in_time():
    def give_up(*_):
        raise TimeoutError("the script hangs")

    before = signal.signal(signal.SIGALRM, give_up)
    signal.alarm(PATIENCE_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)


def _weights(model):
    return {
        name: each.detach().cpu().to_dense().clone()
        for name, each in (*model.named_parameters(), *model.named_buffers())
    }


def _hooks(objects):
    for key, root in objects.items():
        for path, layer in root.named_modules(prefix=key) if isinstance(root, nn.Module) else ():
            for name, value in vars(layer).items():
                if "hooks" in name and isinstance(value, dict):
                    yield from (f"{path}: {name}[{index}]" for index in range(len(value)))
                elif callable(value):
                    yield f"{path}: {name}"
            for name, parameter in layer.named_parameters(recurse=False):
                if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
                    yield f"{path}: hook of {name}"


def _alive(references):
    if any(each() is not None for each in references):
        gc.collect()
    return sum(each() is not None for each in references)
