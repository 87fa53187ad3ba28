"""Holds a network of two sites against a third oracle: empty tensors and empty shards change nothing.

The twin of a case is the same network without its empty layers, and with a first site that is not sharded. Both must
end with the same weights. A single site never weighs its updates, so only this search has factors that differ from 1.
"""

import math
import random
import re
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import torch
from blake3 import blake3
from torch import nn, optim
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.runtime import private_run
from p2pnode.training.differential_privacy import private_gradients
from p2pnode.training.differential_privacy.gaussian import normals
from p2pnode.training.differential_privacy.private_gradients import SECRET_BYTES, PrivateSums
from p2pnode.training.gradient_weighting.factors import Factors
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.sharded import is_sharded, local
from tests.loopback import PATIENCE_S
from tests.loops import homes_for
from tests.oracle import empty_layers
from tests.oracle.runs import Run
from tests.oracle.verdicts import EQUAL, TOLERANCE, UNFIT, WEIGHED, Verdict, distance, traceback_of
from tests.ranks import ranks

ROUNDS, LOCAL_STEPS = 4, 3

MESHES = {"2 shards": (2,), "4 shards": (4,), "2 replicas of 2 shards": (2, 2)}
"""All ranks take the same batch, and their number is a power of two. So their mean gradient has no rounding error."""

OPTIMIZERS = {
    "fused AdamW": partial(optim.AdamW, fused=True),
    "Adam with foreach": partial(optim.Adam, foreach=True, amsgrad=True),
    "RMSprop": optim.RMSprop,
    "Adagrad": optim.Adagrad,
}

OF_ALL = ("only the head trains", "personal layer", "overlap", "restart", "best round", "int4")
OF_ATTACH = ("written head", "written bias", "SGD for the body", "SGD for all that has elements")
OF_FIT = ("privacy", "clipped samples", "built-in optimizer", "asynchronous recipe")

CLASHES = (
    {"asynchronous recipe", "overlap", "privacy"},
    {"asynchronous recipe", "best round"},
    {"asynchronous recipe", "int4"},
    {"privacy", "best round"},
    {"privacy", "restart"},  # A restarted site leaves out the samples that it may have used.
    {"privacy", empty_layers.NORM},
    {"clipped samples", empty_layers.NORM},
    {"only the head trains", "personal layer"},
    {"only the head trains", "SGD for the body"},
)


@dataclass(frozen=True)
class Case:
    """A network of two sites. Any of its `parts` can be dropped. The model's head has one row, and so empty shards."""

    seed: int
    parts: tuple[str, ...]

    @property
    def names(self):
        return tuple(sorted(self.parts))

    @property
    def mesh(self):
        return next((MESHES[part] for part in self.parts if part in MESHES), ())

    @property
    def personal(self):
        return "linear0" if "personal layer" in self.parts else None

    @property
    def twin(self):
        return self.without(*MESHES, *empty_layers.LAYERS)

    def without(self, *parts):
        return replace(self, parts=tuple(each for each in self.parts if each not in parts))

    def model(self):
        chance, draws = random.Random(self.seed), torch.Generator().manual_seed(self.seed)
        layers = []
        for index, sizes in enumerate(pairwise([4, *chance.choices((1, 2, 3, 5), k=2), 1])):
            layer = nn.Linear(*sizes).requires_grad_(index == 2 or "only the head trains" not in self.parts)
            for each in layer.parameters():
                nn.init.uniform_(each, -0.7, 0.7, generator=draws)
            layers += [(f"linear{index}", layer), (f"tanh{index}", nn.Tanh())]
        for index, name in enumerate(part for part in self.parts if part in empty_layers.LAYERS):
            layer = empty_layers.LAYERS[name]()
            # FSDP2 cannot reduce the gradient of a parameter without elements, and wants one dtype.
            layer = empty_layers.Unused(layer.float()) if self.mesh else layer
            layers.insert(chance.randint(0, len(layers)), (f"empty{index}", layer))
        model = nn.Sequential()
        for name, layer in layers:
            model.add_module(name, layer)
        return model

    def samples(self, site, count, step=0):
        """Each site has large values in a feature of its own, so the sites' gradient sizes differ."""
        x = torch.randn(count, 4, generator=torch.Generator().manual_seed(2 * step + site))
        x[:, site] *= 4
        return x, x.sum(1, keepdim=True).tanh()

    def adaptive(self, parameters):
        """With the usual eps, an optimizer turns the rounding of a zero gradient into whole steps."""
        return next((OPTIMIZERS[part] for part in self.parts if part in OPTIMIZERS), optim.Adam)(
            parameters, lr=0.01, eps=0.001
        )

    def optimizers(self, model):
        def is_adaptive(name, parameter):
            if "SGD for all that has elements" in self.parts:
                return not parameter.numel()
            return "SGD for the body" not in self.parts or name.startswith("linear2")

        groups = {}
        for name, each in model.named_parameters():
            if each.requires_grad:
                groups.setdefault(is_adaptive(name, each), []).append(each)
        return [self.adaptive(held) if kind else optim.SGD(held, lr=0.03) for kind, held in groups.items()]

    def homes(self, folder):
        has, training = self.parts.__contains__, {"local_batch": 8}
        if has("privacy") or has("clipped samples"):
            training |= {"clip_samples": 1.0} | ({"privacy": 8.0, "delta": 1e-5} if has("privacy") else {})
        recipe = {
            "local_steps": LOCAL_STEPS,
            "patience": PATIENCE_S,
            "codec": "int4" if has("int4") else "float32",
            "overlap": has("overlap"),
            "gradient_weighting": not has("privacy"),
        }
        if has("asynchronous recipe"):
            recipe = {"name": "trimmed", "local_steps": LOCAL_STEPS, "overlap": has("overlap")}
        scoring = {"score_every": 1, "keep_best": True} if has("best round") else None
        options = {"personal": self.personal, "training": training, "scoring": scoring}
        return homes_for(self.model(), folder, 2, rounds=ROUNDS, **options, **recipe)

    def train(self, site, home):
        """Runs in a process of its own. Returns the final weights as arrays, and whether an update was weighed."""
        applied = patch.object(Factors, "apply", autospec=True, side_effect=Factors.apply).start()
        patch.object(private_run, "PrivateSums", _with_known_secret).start()
        # Real noise follows the last bit of the sum that it hides.
        patch.object(private_gradients, "normals", lambda _, *span: normals(blake3(), *span)).start()
        model, train = self.model(), self._fit if "fit" in self.parts else self._attach
        if self.mesh and not site:
            mesh = init_device_mesh("cpu", self.mesh, mesh_dim_names=("replicas", "shards")[-len(self.mesh) :])
            for layer in (model.linear0, model.linear1, model):
                fully_shard(layer, mesh=mesh).set_force_sum_reduction_for_comms(True)
        if "restart" in self.parts and not site:
            with suppress(InterruptedError):
                train(model, site, home, stop_after=2)
        train(model, site, home)
        state = _with_elements(model.state_dict()).items()
        final = {name: (each.full_tensor() if is_sharded(each) else each).numpy() for name, each in state}
        return final, applied.called

    def _attach(self, model, site, home, stop_after=None):
        optimizers, (held_x, held_y) = self.optimizers(model), self.samples(site, 8)
        evaluate = (lambda _: {"loss": mse_loss(model(held_x), held_y)}) if "best round" in self.parts else None
        written = {"written head": model.linear2.weight, "written bias": model.linear1.bias}
        with p2pnode.attach(model, None, home.path, personal=self.personal, evaluate=evaluate) as network:
            step = network.round * LOCAL_STEPS
            while not network.finished:
                if network.round == stop_after:
                    raise InterruptedError
                x, y = self.samples(site, 8, step := step + 1)
                mse_loss(model(x), y).backward()
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
                for part, each in written.items():
                    if part in self.parts and each.requires_grad and step == LOCAL_STEPS + 2:
                        local(each).mul_(0.5)
                network.step(*optimizers)

    def _fit(self, model, site, home, stop_after=None):
        def on_step(progress):
            if progress.step == stop_after:
                raise InterruptedError

        own = None if "built-in optimizer" in self.parts else lambda module: self.optimizers(module)[0]
        options = {"test": self.samples(site, 8, 1), "optimizer": own, "personal": self.personal, "on_step": on_step}
        p2pnode.fit(model, self.samples(site, 64), mse_loss, home.path, metric=_quality, **options)


def draw(seed):
    chance = random.Random(seed)
    while True:
        entry = chance.choice(("fit", "attach", chance.choice(list(MESHES))))
        parts = {
            *chance.sample(list(OPTIMIZERS), chance.randint(0, 1)),
            *chance.sample([*OF_ALL, *(OF_FIT if entry == "fit" else OF_ATTACH)], chance.randint(0, 3)),
            *(empty_layers.draw(chance) for _ in range(chance.randint(entry not in MESHES, 3))),
        }
        if not any(clash <= parts for clash in CLASHES):
            return Case(seed, (entry, *sorted(parts)))


def judge(case):
    (found, weighed), (expected, twin_weighed) = _run(case), _run(case.twin)
    if expected.error is not None:
        return Verdict(f"{UNFIT}: the twin fails", str(expected.error))
    if found.error is not None:
        # The error of a rank comes as the text of its traceback. The other ranks only report its end.
        causes = re.findall(r"(?m)^[\w.]*(?:Error|Exception|Failed)\b.*", str(found.error)) or [repr(found.error)]
        cause = next((each for each in causes if "gloo" not in each), causes[0])
        return Verdict(f"crash: {re.sub(r'[0-9]+', 'N', cause)[:100]}", traceback_of(found.error))
    if weighed != twin_weighed:
        return Verdict("only one of the case and its twin weighs updates")
    far, name = distance(found, expected)
    # Shards and the norms of single samples add up in another order. With overlap, the weights follow the timing.
    rounds = case.mesh or {"privacy", "clipped samples"} & {*case.parts}
    if far > (TOLERANCE if rounds else 0) and "overlap" not in case.parts:
        return Verdict("other weights than the twin", f"{name} is {far:.1e} apart")
    return Verdict(WEIGHED if weighed else EQUAL, f"at most {far:.1e} apart")


def _run(case):
    """Returns the first site's weights or error, and whether it has weighed an update by the sizes of both sites."""
    run, weighed = Run(), False
    with tempfile.TemporaryDirectory(prefix="oracle-") as folder:
        try:
            homes, start = case.homes(Path(folder)), partial(ranks, imports=(__name__,))
            with (
                start(math.prod(case.mesh), Path(folder), case.train, 0, homes[0]) as first,
                start(1, Path(folder), case.train, 1, homes[1]) as second,
            ):
                (final, weighed), *_ = first.results() + second.results()
            run.weights = {name: torch.from_numpy(each) for name, each in final.items()}
            _check_export(case, homes[0], run)
        except Exception as error:
            run.error = error
    return run, weighed


def _check_export(case, home, run):
    result = export_from_home(home, file := home.path / "exported.safetensors")
    assert "uncertified" not in result, result["uncertified"]
    stored = weights.read(file)[0]
    forms = [
        {name: (each.shape, each.dtype) for name, each in of.items()} for of in (stored, case.model().state_dict())
    ]
    assert forms[0] == forms[1], "the export has other tensors than the model"
    assert not distance(Run(weights=_with_elements(stored)), run)[0], "the export has other weights than the site"


def _with_elements(named):
    return {name: each for name, each in named.items() if not name.startswith("empty")}


def _quality(outputs, labels):
    return -mse_loss(outputs, labels)


def _with_known_secret(budget, _, *others):
    return PrivateSums(budget, bytes(SECRET_BYTES), *others)
