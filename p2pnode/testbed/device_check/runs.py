"""Trains small models on any device: by `fit`, by `attach`, and in a plain loop.

`fit` and `attach` run a real node, which is the only member of a new network on loopback. The models have no kinks
such as ReLU or max-pooling, at which a difference in rounding could grow into a different gradient.
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.api import fit
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.loop.attachment import attach
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.testbed.device_check import REPORT_IT
from p2pnode.testbed.testnet.provider import free_ports
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.devices import CPU
from p2pnode.training.parameters import weights

SIDE, CLASSES = 16, 10
SAMPLES, TESTED, BATCH = 512, 64, 64
LR, MOMENTUM = 0.02, 0.5

Weights = dict[str, Tensor]


def _seeded() -> AbstractContextManager[None]:
    return seeded(np.random.SeedSequence(0), CPU)


def mlp(dropout: float = 0.0) -> nn.Module:
    with _seeded():
        layers = nn.Linear(3 * SIDE**2, 64), nn.Tanh(), nn.Dropout(dropout), nn.Linear(64, CLASSES)
    return nn.Sequential(nn.Flatten(), *layers)


def convolutional(width: int = 16, norm: Callable[[int], nn.Module] = nn.BatchNorm2d) -> nn.Module:
    """Returns a network of two convolutions. Their stride rules out Winograd's algorithm, which rounds coarsely."""
    with _seeded():
        first = nn.Conv2d(3, width, 3, stride=2, padding=1, bias=False)
        second = nn.Conv2d(width, 2 * width, 3, stride=2, padding=1, bias=False)
        head = nn.Linear(2 * width * (SIDE // 4) ** 2, CLASSES)
    return nn.Sequential(first, norm(width), nn.Tanh(), second, norm(2 * width), nn.Tanh(), nn.Flatten(), head)


def linear() -> nn.Module:
    with _seeded():
        return nn.Sequential(nn.Flatten(), nn.Linear(3 * SIDE**2, CLASSES))


def cross_entropy(outputs: Tensor, labels: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs.float(), labels)


def weights_of(model: nn.Module) -> Weights:
    """Returns float32 copies of the model's parameters and running statistics on the CPU."""
    state = model.state_dict().items()
    return {name: tensor.to(CPU, torch.float32, copy=True) for name, tensor in state if tensor.is_floating_point()}


@dataclass(frozen=True)
class Run:
    """A run describes one training, which can be repeated on any device. Each repetition gets a copy of the model.

    Args:
        folder: takes the homes of the nodes.
        recipe, training: are further values of the genesis.
        autocast: says whether a script's loop computes in bfloat16.
    """

    model: nn.Module
    folder: Path
    rounds: int = 3
    local_steps: int = 4
    recipe: Mapping[str, Any] = field(default_factory=dict)
    training: Mapping[str, Any] = field(default_factory=dict)
    autocast: bool = False
    loss: Callable[[Tensor, Tensor], Tensor] = cross_entropy

    @cached_property
    def data(self) -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
        """Returns the training and the test data. Each image is the pattern of its class with noise."""
        with _seeded():
            labels = torch.randint(CLASSES, (SAMPLES + TESTED,), device=CPU)
            images = 0.3 * torch.randn(CLASSES, 3, SIDE, SIDE, device=CPU)[labels]
            images = (images + torch.randn_like(images)).to(next(self.model.parameters()).dtype)
        return (images[:SAMPLES], labels[:SAMPLES]), (images[SAMPLES:], labels[SAMPLES:])

    @property
    def schedule(self) -> dict[str, Any]:
        """Returns the values of the genesis' `training`, without the model."""
        values = {"task": "doctor", "steps": self.rounds, "local_batch": BATCH, "momentum": MOMENTUM, "lr": LR}
        return values | dict(self.training)

    def new_model(self) -> nn.Module:
        return copy.deepcopy(self.model)

    def by_fit(self, device: str, after_round: Callable[[], None] = lambda: None) -> Weights:
        """Returns the final weights of `fit` on the devices with these names."""
        model, home, (data, test) = self.new_model(), self._home(device), self.data
        if not fit(model, data, self.loss, home.path, test=test, on_step=lambda _: after_round()).finished:
            raise P2PNodeError("the node was stopped", remedy="repeat the command", code="doctor.node-stopped")
        return _as_saved(model, home)

    def by_attach(
        self,
        device: torch.device,
        before_step: Callable[[], object] = lambda: None,
        after_round: Callable[[], None] = lambda: None,
    ) -> Weights:
        """Returns the final weights of a script's loop that is attached to a node."""
        model, home = self.new_model().to(device), self._home(str(device))
        optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM)
        with attach(model, optimizer, home.path, console="none"):
            for _ in self._rounds(model, optimizer, before_step):
                after_round()
        return _as_saved(model, home)

    def plainly(self, device: torch.device, after_round: Callable[[], None] = lambda: None) -> Weights:
        """Returns the final weights of the same loop without a node."""
        model = self.new_model().to(device)
        for _ in self._rounds(model, torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM), lambda: None):
            after_round()
        return weights_of(model)

    def _rounds(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, before_step: Callable[[], object]
    ) -> Iterator[None]:
        """Trains as a script would, with batches from the host's memory, and yields after each round's steps."""
        device, (images, labels) = next(model.parameters()).device, self.data[0]
        for step in range(self.rounds * self.local_steps):
            rows = slice(begin := step * BATCH % SAMPLES, begin + BATCH)
            x, y = images[rows].to(device), labels[rows].to(device)
            before_step()
            with torch.autocast(device.type, torch.bfloat16) if self.autocast else nullcontext():
                outputs = model(x)
            self.loss(outputs, y).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            if (step + 1) % self.local_steps == 0:
                yield

    def _home(self, device: str) -> Home:
        """Creates a network of one member, whose outcome in each round is that member's model, without quantization."""
        folder = Path(mkdtemp(dir=self.folder))
        recipe = {"name": "consensus", "local_steps": self.local_steps, "codec": "float32", "outer_momentum": 0.0}
        training = self.schedule | {"model": asdict(weights.fingerprint(self.model, None))}
        values = {"seed": 0, "f": 0, "recipe": recipe | dict(self.recipe), "training": training}
        settings = {"device": device, "evaluate_every": 0, "start_wait_s": 0.0}
        member = MemberSpec("doctor", f"127.0.0.1:{free_ports(1)[0]}", settings)
        create_network(folder, [member], values, weights.to_safetensors(self.model, {}))
        return Home(folder / member.name)


def _as_saved(model: nn.Module, home: Home) -> Weights:
    """Returns the model's weights.

    Raises:
        P2PNodeError: if the node has saved and signed other ones, as it would after reading the GPU too early.
    """
    final, saved = weights_of(model), weights.read(home.model)[0]
    for name, tensor in final.items():
        if not torch.equal(saved[name].float(), tensor):
            raise P2PNodeError(
                f"the saved model differs from the trained one in {name}", remedy=REPORT_IT, code="doctor.saved-differs"
            )
    return final
