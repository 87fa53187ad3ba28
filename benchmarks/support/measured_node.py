"""The node that `benchmarks.speed.scale` measures: an ordinary one that counts its messages and signatures.

`python -m benchmarks.support.measured_node HOME LENGTH` loads the libraries and data, prints `ready`, and waits for a
line on standard input. Then it runs the node of that home, and prints as JSON:

- `tallies`: the totals after each step, see `Meter`;
- `idle_bytes`: memory with everything loaded and no model, `library_bytes` of it for code and tables of libraries;
- `peak_bytes`: peak memory. All three are null without Linux;
- `phases`: seconds of the run by `p2pnode.node.runtime.event_loop.PHASES`.

Its model has `LENGTH` parameters and a gradient of one pass over them, so that training hides no cost of the node.
"""

import json
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
import uvloop
from torch import Tensor, nn

from benchmarks.app import READY
from benchmarks.support.memory import forget_peak, libraries, peak
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import open_log
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.protocols.effects import Evidence, Hello, Send, SendAll
from p2pnode.protocols.header import PeerId, Signature, Signer, SigningRequest
from p2pnode.protocols.steps.effects import CommitModel, NodeEffect, Received
from p2pnode.protocols.steps.effects import StepEvent as Event
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.local_step import aggregate_received
from p2pnode.training.tasks.task import Task, build

_WARM_LENGTH = 2**17
"""Length of vectors that the compiled rule aggregates; shorter ones do without."""


class Meter:
    """Counts a node's messages, signatures and checks without changing its behaviour."""

    def __init__(self) -> None:
        self.tallies: list[dict[str, float]] = []
        """Time in seconds and totals when the node finished each step, by the names of `benchmarks.speed.scale.Row`."""
        self.runtime: NodeRuntime | None = None
        self._count = dict.fromkeys(("messages_sent", "messages_received", "signed", "checked"), 0)

    def over(self, node: StepProtocol, _vectors: VectorStore, _genesis: Genesis) -> Meter:
        """Count for this node; a `p2pnode.node.runtime.event_loop.ByzantineWrapper`."""
        verify = node.party.verify

        def counted(member: PeerId, statement: bytes, signature: Signature, /) -> bool:
            self._count["checked"] += 1
            return verify(member, statement, signature)

        node.progress.party = replace(node.party, signer=_CountedSigner(node.party.signer, self._count), verify=counted)
        self._node = node
        return self

    def handle(self, event: Event) -> list[NodeEffect]:
        self._count["messages_received"] += isinstance(event, Received) and not isinstance(
            event.message, Hello | Evidence
        )
        effects = self._node.handle(event)
        for effect in effects:
            match effect:
                case Send(message=Hello() | Evidence()) | SendAll(message=Evidence()):
                    continue
                case Send():
                    self._count["messages_sent"] += 1
                case SendAll():
                    self._count["messages_sent"] += self._node.party.committee.n - 1
                case CommitModel():
                    self._take_tally()
        return effects

    def _take_tally(self) -> None:
        assert self.runtime is not None
        status = self.runtime.status()
        traffic = {what: status[what] for what in ("bytes_sent", "bytes_received")}
        self.tallies.append({"at": time.perf_counter(), **self._count, **traffic})


class _CountedSigner:
    def __init__(self, signer: Signer, count: dict[str, int]) -> None:
        self._signer = signer
        self._count = count
        self.reserve = signer.reserve
        self.reserved = signer.reserved

    def sign(self, claim: SigningRequest) -> Signature | None:
        self._count["signed"] += 1
        return self._signer.sign(claim)


class _Wide(nn.Module):
    """A model whose output is the sum of its parameters, for any input."""

    def __init__(self, length: int) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(length))

    def forward(self, features: Tensor) -> Tensor:
        return self.weights.sum().expand(len(features))


def widened(task: Task, length: int) -> Task:
    """The task's data with an artificial model of `length` parameters, which has nothing to learn."""
    return Task(
        task.name,
        partial(_Wide, length),
        lambda outputs, _labels: outputs.mean(),
        lambda _outputs, labels: torch.zeros_like(labels, dtype=torch.float32).mean(),
        task.train,
        task.test,
    )


def _load(genesis: Genesis) -> None:
    """Load the data, and compile the rule for every possible number of vectors."""
    build(genesis.training.task, None)
    committee, recipe = genesis.committee, genesis.resolved_recipe
    [exchange] = recipe.exchanges
    least = exchange.quorum(committee)
    for gathered in range(least, (committee.n if recipe.total else least) + 1):
        rows = [np.zeros(_WARM_LENGTH, np.float32)] * gathered
        aggregate_received(exchange.rule, rows, committee.f, 0, None, lambda _: None)


def main() -> None:
    """Run the node, and print its cost."""
    home, length = Home(Path(sys.argv[1])), int(sys.argv[2])
    _load(Genesis.load(home.genesis))
    meter = Meter()
    sys.stdout.buffer.write(READY)
    sys.stdout.flush()
    sys.stdin.readline()
    idle = forget_peak()
    code = None if idle is None else libraries()
    meter.runtime = build_node(home, open_log(home.log, home.path.name), meter.over, partial(widened, length=length))
    uvloop.run(meter.runtime.run())
    account = {
        "tallies": meter.tallies,
        "idle_bytes": idle,
        "library_bytes": code,
        "peak_bytes": None if idle is None else peak(),
        "phases": meter.runtime.status()["phases"],
    }
    sys.stdout.write(json.dumps(account) + "\n")


if __name__ == "__main__":
    main()
