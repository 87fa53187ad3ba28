"""Trains a small regression by each optimizer of torch, in both recipes, beside a plain loop on the pooled data.

The sites run in the harness, with the node's own trainer, rule, outer step and mending of the optimizer's state. The
protocol and gradient weighting are left out. Each step uses all of a site's samples, as L-BFGS and Rprop need.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import torch
import typer
from torch import Tensor, nn, optim
from torch.nn.functional import mse_loss

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.harness.averaging import Averaging
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.harness.consensus import Consensus
from p2pnode.testbed.harness.lockstep import Colluders, run_in_lockstep
from p2pnode.testbed.harness.sites import Sites, Update
from p2pnode.training.optimizers.memories import Memories
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from p2pnode.updates.payload import Claim

type Data = tuple[Tensor, Tensor]

SITES, F, SAMPLES, LOCAL_STEPS = 5, 1, 100, 10

_VARIANTS: Sequence[tuple[str, float, dict[str, Any]]] = (
    ("Adadelta", 1.0, {}),
    ("Adafactor", 0.05, {}),
    ("Adagrad", 0.2, {}),
    ("Adagrad", 0.2, {"lr_decay": 0.01, "initial_accumulator_value": 0.1}),
    ("Adam", 0.05, {}),
    ("Adam", 0.05, {"amsgrad": True}),
    ("Adamax", 0.1, {}),
    ("AdamW", 0.05, {}),
    ("AdamW", 0.05, {"amsgrad": True}),
    ("ASGD", 0.2, {}),
    ("ASGD", 0.2, {"t0": 5}),
    ("LBFGS", 0.8, {}),
    ("LBFGS", 1.0, {"line_search_fn": "strong_wolfe"}),
    ("Muon", 0.05, {}),
    ("Muon", 0.05, {"nesterov": False, "adjust_lr_fn": "match_rms_adamw"}),
    ("NAdam", 0.03, {}),
    ("RAdam", 0.1, {}),
    ("RMSprop", 0.02, {}),
    ("RMSprop", 0.02, {"centered": True}),
    ("RMSprop", 0.005, {"momentum": 0.9}),
    ("RMSprop", 0.005, {"centered": True, "momentum": 0.9}),
    ("Rprop", 0.01, {}),
    ("SGD", 0.2, {}),
    ("SGD", 0.1, {"momentum": 0.9}),
    ("SGD", 0.1, {"momentum": 0.9, "nesterov": True}),
    ("SGD", 0.1, {"momentum": 0.9, "dampening": 0.5}),
    ("SparseAdam", 0.05, {}),
)

OPTIMIZERS: dict[str, Callable[..., optim.Optimizer]] = {
    " ".join([name, *(f"{key}={value}" for key, value in options.items())]): partial(kind, lr=lr, **options)
    for name, lr, options in _VARIANTS
    if (kind := getattr(optim, name, None))
}
"""These are the optimizers of the installed torch, with the options that change their state or their step."""


@dataclass(frozen=True, slots=True)
class Row:
    """The test losses of one optimizer. That of `fit` is None if `fit` refuses the optimizer."""

    optimizer: str
    plain: float
    consensus_attach: float | None
    consensus_fit: float | None
    trimmed_attach: float | None
    trimmed_fit: float | None


@app.command()
def optimizers(
    only: Annotated[str, typer.Option(help="Only the optimizers whose name begins so.")] = "",
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """The test loss of each optimizer of torch in both recipes, compared with a plain loop."""
    torch.set_num_threads(1)
    names = [name for name in OPTIMIZERS if name.startswith(only)]
    rows = (measure(name, 20 if quick or name.startswith("LBFGS") else 150) for name in tracked(names))
    report(rows, as_json, f"Test loss with {SITES} sites and f = {F}")


def measure(name: str, steps: int) -> Row:
    draws = torch.Generator().manual_seed(0)
    *parts, test = (samples(draws) for _ in range(SITES + 1))
    plain = Script(name, (torch.cat([x for x, _ in parts]), torch.cat([y for _, y in parts])))
    plain.train(steps)
    losses = (together(kind, name, recipe, parts, test, steps) for recipe in _RECIPES for kind in (Script, Fitted))
    return Row(name, mse_loss(plain.module(test[0]), test[1]).item(), *losses)


def samples(draws: torch.Generator) -> Data:
    """Returns samples of a smooth function with noise. A constant feature replaces the biases, which Muon refuses."""
    x = 4 * torch.rand(SAMPLES, 2, generator=draws) - 2
    y = (2 * x[:, :1]).sin() * x[:, 1:] + 0.1 * torch.randn(SAMPLES, 1, generator=draws)
    return torch.cat([x, torch.ones(SAMPLES, 1)], 1), y


def network() -> nn.Module:
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(3, 16, bias=False), nn.Tanh(), nn.Linear(16, 1, bias=False))


class Script:
    """A site with its own loop, whose weights are written as `attach` writes them."""

    def __init__(self, name: str, data: Data, recipe: Recipe | None = None, _rounds: int = 0) -> None:
        self.module, self._data, self._recipe = network(), data, recipe
        self.optimizer = OPTIMIZERS[name](self.module.parameters())
        self._live, self._memories = LiveModel(self.module), Memories(replaced=False)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self._memories.before_step(self.optimizer)
            self.optimizer.step(self._closure)

    def _closure(self) -> Any:  # noqa: ANN401  torch declares a float, and takes a tensor
        self.optimizer.zero_grad()
        torch.autograd.backward(loss := mse_loss(self.module(self._data[0]), self._data[1]))
        for each in self.module.parameters() if isinstance(self.optimizer, optim.SparseAdam) else ():
            each.grad = None if each.grad is None else each.grad.to_sparse()
        return loss.detach()

    def step(self, _t: int) -> Tensor:
        self.train(1 if self._recipe is None else self._recipe.local_steps)
        return self._live.read()

    def adopt(self, vector: Tensor) -> None:
        with self._memories.moving():
            self._live.write(vector)


class Fitted(Trainer):
    """A site with the trainer of `fit` and of tasks."""

    def __init__(self, name: str, data: Data, recipe: Recipe, rounds: int) -> None:
        task = make_task("", network, data, mse_loss, optimiser=lambda module: OPTIMIZERS[name](module.parameters()))
        super().__init__(task, torch.arange(SAMPLES), 0, 0, _training(rounds), recipe, "cpu")


class _Sites(Sites):
    """Lets the harness train these sites. They state no gradient sizes."""

    def __init__(self, sites: Sequence[Script | Fitted]) -> None:
        self._sites, self.module = sites, network()
        self.honest, self.exchanged = [*map(PeerId, range(len(sites)))], [*self.module.parameters()]

    def models(self, step: int, starts: Mapping[PeerId, Tensor]) -> dict[PeerId, Tensor]:
        for member, start in starts.items():
            self._sites[member].adopt(start)
        return {member: self._sites[member].step(step) for member in starts}

    def updates(self, step: int, members: Sequence[PeerId], common: Tensor) -> dict[PeerId, Update]:
        models = self.models(step, dict.fromkeys(members, common))
        if not all(model.isfinite().all() for model in models.values()):
            raise NonFinite("a site has diverged")
        return {member: Update(model - common, Claim(), None) for member, model in models.items()}


_RECIPES = (RecipeSettings(name="consensus", local_steps=LOCAL_STEPS, codec="float32"), RecipeSettings(name="trimmed"))


def _training(rounds: int) -> Training:
    return Training(steps=rounds, local_batch=SAMPLES, momentum=0.9, lr=1.0)


def together(
    kind: type[Script | Fitted], name: str, settings: RecipeSettings, parts: Sequence[Data], test: Data, steps: int
) -> float | None:
    """Returns the test loss of the sites' common model after so many optimizer steps, or None if they are refused."""
    if name.startswith("LBFGS"):  # Such a script gets this default.
        settings = settings.model_copy(update={"local_steps": 1})
    recipe = settings.for_new_network().recipe(committee := Committee(len(parts), F))
    rounds = steps // recipe.local_steps
    try:
        sites = _Sites([kind(name, part, recipe, rounds) for part in parts])
    except ConfigError:
        return None
    run: Averaging | Consensus
    if recipe.consensus is None:
        run = Averaging(sites, recipe, committee, rounds)
    else:
        run = Consensus(sites, recipe, _training(rounds), committee, lie=None)
    try:
        for _ in run_in_lockstep(run, Colluders((), 0, committee, recipe.exchanges[0].rule, rounds, 0), rounds):
            pass
    except NonFinite:
        return math.inf
    nn.utils.vector_to_parameters(run.vector, sites.exchanged)
    return mse_loss(sites.module(test[0]), test[1]).item()
