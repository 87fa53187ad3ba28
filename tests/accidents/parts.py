"""Makes the model, the data, the optimizer and the schedule of a draw, as a user's code would."""

import math

import torch
from torch import nn, optim
from torch.nn.functional import cross_entropy
from torch.nn.utils.parametrizations import spectral_norm
from torch.optim import lr_scheduler

from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from tests.accidents.draws import EPOCH

BATCH, FEATURES, HIDDEN = 8, 4, 8
SAMPLES = BATCH * EPOCH
RATE = 0.02
BUILT_IN_RATE, MOMENTUM = 0.005, 0.95
"""The built-in SGD has this rate and this momentum."""
GAUGES = 200
"""A site computes fewer gradients than this in all its starts."""


def samples(site):
    """Returns a site's features and labels. The last feature is the sample's number, which the model only reports."""
    features = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(site))
    return torch.cat([features, torch.arange(SAMPLES)[:, None]], 1), (features[:, :2].sum(1) > 0).long()


def order(site, epoch):
    """Returns the numbers of the samples in the order in which a script reads them in this epoch."""
    return torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(1000 * site + epoch))


def score(model, site):
    features, labels = samples(100 + site)
    return {"loss": cross_entropy(model(features), labels).item(), "samples": SAMPLES}


class Centre(nn.Module):
    """Keeps a running mean of its input, and subtracts it if `subtracts` is true."""

    def __init__(self, *, subtracts):
        super().__init__()
        self.register_buffer("mean", torch.zeros(HIDDEN))
        self.subtracts = subtracts

    def forward(self, hidden):
        outputs = hidden - self.mean if self.subtracts else hidden
        if self.training:
            self.mean.lerp_(hidden.detach().mean(0), 0.1)
        return outputs


class Model(nn.Module):
    """Classifies the samples, and shows each of its training passes to a `Trace`, which may spoil that pass.

    The built-in SGD has no hooks. With it, the model has the parameter `gauge`, whose movement shows the rate and the
    momentum; see `Trace.gauge_gradient`.
    """

    def __init__(self, draw, trace=None):
        super().__init__()
        with seeded(seed_sequence(draw.seed, Stream.INITIALISATION), torch.device("cpu")):
            self.first, self.head = nn.Linear(FEATURES, HIDDEN), nn.Linear(HIDDEN, 2)
            self.middle = _middle(draw)
        self.gauge = nn.Parameter(torch.zeros(GAUGES)) if draw.optimizer is None else None
        self._trace = lambda: trace  # A copy of the model keeps a function, but would copy the trace.

    def forward(self, features):
        trains = self.training and torch.is_grad_enabled() and self.first.weight.requires_grad
        trace = self._trace() if trains else None
        accident = trace and trace.forward(self)
        batch, features = tuple(features[:, -1].long().tolist()), features[:, :-1].clone()
        if accident in ("NaN input", "inf input"):
            features[0, 0] = math.nan if accident == "NaN input" else math.inf
        hidden = self.first(features) * (1e6 if accident == "float16 activation" else 1)
        if accident in ("float16 activation", "float16 gradient"):
            hidden = hidden.half().float()
        if accident == "float16 gradient":
            hidden.register_hook(lambda gradient: gradient * 1e9)
        outputs = self.head(nn.functional.softplus(self.middle(hidden)))
        if trace is None:
            return outputs
        if accident == "NaN loss":
            outputs = outputs * math.nan
        if accident == "squared gradient":
            outputs.register_hook(lambda gradient: gradient * 1e25)
        if self.gauge is not None:
            zero = self.gauge - self.gauge.detach()
            gradient = trace.gauge_gradient()
            zero.register_hook(lambda _: gradient)
            outputs = outputs + zero.sum()
        outputs.register_hook(lambda _: trace.backward(self, batch))
        return outputs


def _middle(draw):
    match draw.statistics:
        case "BatchNorm":
            return nn.BatchNorm1d(HIDDEN)
        case "InstanceNorm":
            norm = nn.InstanceNorm1d(2, track_running_stats=True)
            return nn.Sequential(nn.Unflatten(1, (2, HIDDEN // 2)), norm, nn.Flatten())
        case "spectral norm":
            return spectral_norm(nn.Linear(HIDDEN, HIDDEN))
        case "own buffer":  # `fit` refuses a buffer that decides the loss.
            return Centre(subtracts=not draw.is_task)
    return nn.Identity()


def personal(draw):
    return {"personal": "head", "own buffer": None if draw.is_task else "middle"}.get(draw.statistics)


def optimizer_of(draw, model):
    name, _, grouped = draw.optimizer.partition(" ")
    parameters = list(model.parameters())
    groups = [{"params": parameters[:2]}, {"params": parameters[2:], "lr": RATE / 4}] if grouped else parameters
    return getattr(optim, name)(groups, RATE, **({"momentum": 0.8} if name == "SGD" else {}))


def scheduler_of(draw, optimizer, length):
    """Returns the draw's scheduler for a run of `length` optimizer steps, or None. It advances `every(draw)` steps."""
    match draw.scheduler:
        case "cosine":
            return lr_scheduler.CosineAnnealingLR(optimizer, length)
        case "one-cycle":
            peaks, cycles = [group["lr"] for group in optimizer.param_groups], draw.optimizer != "Adagrad"
            return lr_scheduler.OneCycleLR(optimizer, peaks, total_steps=length, cycle_momentum=cycles)
        case "step":
            return lr_scheduler.StepLR(optimizer, length // 4, 0.5)
        case "lambda":
            return lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / length))
        case "warm-up":
            rise = lr_scheduler.LinearLR(optimizer, 0.1, total_iters=length // 6)
            fall = lr_scheduler.CosineAnnealingLR(optimizer, length - length // 6)
            return lr_scheduler.SequentialLR(optimizer, [rise, fall], [length // 6])
        case "by epochs":
            return lr_scheduler.CosineAnnealingLR(optimizer, math.ceil(length / EPOCH))
        case "plateau":
            return lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    return None


def every(draw):
    return EPOCH if draw.scheduler in ("by epochs", "plateau") else 1


def advance(draw, scheduler):
    """Advances a scheduler once. A plateau's metric is constant, so that its rates do not depend on the peers."""
    scheduler.step(*[1.0] * (draw.scheduler == "plateau"))


def rates_of(optimizer):
    return tuple(float(group["lr"]) for group in optimizer.param_groups)
