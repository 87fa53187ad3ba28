"""A testnet with injected faults: injects each, ends it, and measures how long the healthy nodes take to resume."""

import asyncio
import json
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from itertools import zip_longest
from typing import Any

from p2pnode.config.home import Home, NetworkFolder
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD
from p2pnode.monitoring.log import read_log
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.testbed.testnet.containers import ContainerProvider
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.perturbations import (
    Perturbation,
    Perturbations,
    Recovery,
    Split,
    TestnetTopology,
    verdict,
)
from p2pnode.testbed.testnet.processes import ProcessProvider
from p2pnode.testbed.testnet.provider import NodeView, TestnetFailed
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig, Watcher
from p2pnode.vectors import digest_of

POLL_S = 0.1

_PROVIDERS = {provider.engine: provider for provider in (ProcessProvider, NetnsProvider, ContainerProvider)}

_EXITS = {"kill": -9, "power-cut": -9, "full": EXIT_FAILED, "restart": EXIT_GOOD, "liar": EXIT_GOOD}
"""The perturbations that end a node, and the exit code that each must cause."""

_RECORD_BYTES = 50
"""Size of a journal's first record."""

Report = Callable[[str], None]


class PerturbedTestnet(Testnet):
    """A testnet with injected faults. Its summary has the outcome of each, and the broken guarantees.

    Args:
        plan, began, watch: as for `Testnet`.
        perturbations: checked against the plan.
        report: called with a line after each perturbation.
    """

    def __init__(
        self, plan: TestnetConfig, began: float, watch: Watcher, perturbations: Perturbations, report: Report
    ) -> None:
        super().__init__(plan, began, watch)
        self.perturbations = perturbations
        self.recovered: list[Recovery] = []
        self._report = report
        self._perturbing: asyncio.Task[None] | None = None
        self._active = False
        self._down: tuple[str, ...] = ()

    def _create(self) -> None:
        super()._create()
        NetworkFolder(self.plan.out).perturbations.write_text(self.perturbations.toml(), encoding="utf-8")

    async def _until_finished(self) -> None:
        self._perturbing = asyncio.create_task(self._perturb())
        try:
            await super()._until_finished()
        finally:
            self._perturbing.cancel()
            await asyncio.gather(self._perturbing, return_exceptions=True)

    def _all_over(self) -> bool:
        return not self._active and super()._all_over()

    def _check(self) -> None:
        if self._perturbing is not None and self._perturbing.done():
            self._perturbing.result()
        for node in self.honest:
            judged = (node.result or {}).get("failure")  # by the summary
            if node.exit not in (None, EXIT_GOOD) and node.name not in self._down and not judged:
                raise TestnetFailed(f"{node.name} ended by itself, with exit code {node.exit}: see {node.home.path}")
        if self._active:
            self._moved = (-1, time.monotonic())  # a fault may stop all nodes: that is no stall
            self._check_fork_server()
        else:
            super()._check()

    async def _perturb(self) -> None:
        await self._wait(lambda: all(last_proposed_step(node.home) > 0 for node in self.honest), "the first steps")
        began = time.monotonic()
        for one in self.perturbations.perturbation:
            if one.at_s is not None:
                await asyncio.sleep(began + one.at_s - time.monotonic())
            while any(last_proposed_step(node.home) < (one.at_step or 0) for node in self.honest):
                await asyncio.sleep(POLL_S)
            if any(node.home.result.exists() for node in self.honest):
                return
            self._active = True
            self.recovered.append(await self._inject(one))
            self._active = False
            self._report(f"{one}: {_describe(self.recovered[-1], self.perturbations.recover_s)}")

    async def _inject(self, one: Perturbation) -> Recovery:
        """Perturb, end the perturbation, and wait until the healthy nodes have resumed."""
        nodes = [node for node in self.nodes if node.name in one.nodes]
        if one.kind not in _EXITS:
            split = await self._disturb(nodes, one)
            return replace(await self._until_stepped(self.perturbations.recover_s), split=split)
        stored = await self._restart(nodes, one)
        recovery = await self._until_stepped(self.perturbations.recover_s)
        restarted = [node for node in nodes if node.honest and node.name not in recovery.missing]
        losses = [_loss(node.home, *stored[node.name]) for node in restarted]
        return replace(recovery, lost=tuple(filter(None, losses)))

    async def _disturb(self, nodes: Sequence[NodeView], one: Perturbation) -> Split | None:
        """Pause nodes or disturb their links."""
        if one.kind in ("disconnect", "partition"):
            return await self._split(nodes, one)
        provider = self.plan.provider
        with ExitStack() as end:
            for node in nodes:
                if one.kind == "pause":
                    provider.signal(node, signal.SIGSTOP)
                    end.callback(provider.signal, node, signal.SIGCONT)
                else:
                    provider.slow(self.nodes.index(node), one.megabits)
                    end.callback(provider.slow, self.nodes.index(node), None)
            await asyncio.sleep(one.for_s or 0.0)
        return None

    async def _split(self, nodes: Sequence[NodeView], one: Perturbation) -> Split:
        assert self.genesis is not None
        others = [node for node in self.nodes if node not in nodes]
        parts = [nodes, others] if one.kind == "partition" else [*([node] for node in nodes), others]
        groups = [[self.nodes.index(node) for node in part] for part in parts]
        self.plan.provider.partition(*groups)
        # Messages sent before the cut may complete the current step, but not the one after it.
        furthest = max(last_proposed_step(node.home) for node in self.nodes)
        await asyncio.sleep(one.for_s or 0.0)
        recipe = self.genesis.resolved_recipe
        quorum = min(exchange.quorum(recipe.exchanging(self.genesis.committee)) for exchange in recipe.exchanges)
        stuck = [node for part in parts if len(part) < quorum for node in part if node.honest]
        stepped = tuple(node.name for node in stuck if last_proposed_step(node.home) > furthest + 1)
        self.plan.provider.heal(*groups)
        return Split(tuple(map(len, parts)), quorum, stepped)

    async def _restart(self, nodes: Sequence[NodeView], one: Perturbation) -> dict[str, tuple[int, str | None]]:
        """End nodes and start them again. Returns what each had stored, as for `_loss`."""
        assert self.genesis is not None
        self._down = one.nodes
        for node in nodes:
            node.honest = node.honest and one.kind != "liar"
            if one.kind == "full":
                self.plan.provider.fill_disk(node)
            else:
                self.plan.provider.signal(node, signal.SIGKILL if one.kind in ("kill", "power-cut") else signal.SIGTERM)
        await self._wait(lambda: all(node.exit is not None for node in nodes), f"the end of {', '.join(one.nodes)}")
        for node in nodes:
            if node.exit != _EXITS[one.kind]:
                raise TestnetFailed(
                    f"{node.name} ended with exit code {node.exit}, not {_EXITS[one.kind]}: see {node.home.path}"
                )
            if one.kind == "power-cut":
                lose_unflushed(node.home, random.randrange(1, _RECORD_BYTES))
        stored = {node.name: _stored(node.home, self.genesis.network) for node in nodes}
        await asyncio.sleep(one.for_s or 0.0)
        for node in nodes:
            node.exit = None
            self._start(node)
        self._down = ()
        return stored

    async def _until_stepped(self, limit_s: float) -> Recovery:
        """Wait until one node took a step that no node had taken, and every healthy node one that it had not.

        The files in the outbox show this without asking a node that may hang. A node that proposed in a step may train
        the next one already; a proposal two steps later proves a new step.
        """
        before = {node.name: last_proposed_step(node.home) for node in self.honest}
        began, first_s = time.monotonic(), None

        def passed(node: NodeView, step: int) -> bool:
            return node.over or node.home.result.exists() or last_proposed_step(node.home) > step + 1

        while True:
            seconds = round(time.monotonic() - began, 2)
            if first_s is None and any(passed(node, max(before.values())) for node in self.honest):
                first_s = seconds
            missing = tuple(node.name for node in self.honest if not passed(node, before[node.name]))
            if first_s is not None and not missing:
                return Recovery(first_s, seconds)
            if seconds > limit_s:
                return Recovery(first_s, None, missing or tuple(before))
            await asyncio.sleep(POLL_S)

    async def _wait(self, condition: Callable[[], bool], event: str) -> None:
        deadline = time.monotonic() + self.plan.stall_s
        while not condition():
            if time.monotonic() > deadline:
                raise TestnetFailed(f"{event} took over {self.plan.stall_s:g} s: {self._why_stalled()}")
            await asyncio.sleep(POLL_S)

    def _sum_up(self) -> dict[str, Any]:
        summary = super()._sum_up()
        planned = self.perturbations
        byzantine = [node.name for node in self.nodes if not node.honest]
        accused = [row["accused"] for row in summary["evidence"]]
        return summary | {
            "recover_s": planned.recover_s,
            "perturbations": [
                {**one.model_dump(exclude_none=True), "outcome": asdict(outcome) if outcome else None}
                for one, outcome in zip_longest(planned.perturbation, self.recovered)
            ],
            "failures": summary["failures"]
            + verdict(planned, self.recovered, accused, byzantine, summary["disagreement"]),
        }


def topology(plan: TestnetConfig, engine: str) -> TestnetTopology:
    """The network that a plan describes, with the faults that the engine can inject."""
    names = tuple(f"node{i}" for i in range(plan.nodes))
    honest, steps = plan.nodes - plan.byzantine, plan.values["training"]["steps"]
    faults = _PROVIDERS[engine].faults
    if plan.relay:  # these drop packets between nodes, and relayed ones exchange none
        faults = tuple(kind for kind in faults if kind not in ("disconnect", "partition"))
    return TestnetTopology(names[:honest], names[honest:], plan.values["f"], steps, engine, faults)


def last_proposed_step(home: Home) -> int:
    """The last step in which a node stored a vector to propose; −1 before the first."""
    return max((int(file.name.partition("-")[0]) for file in home.outbox.glob("*.safetensors")), default=-1)


def lose_unflushed(home: Home, size: int) -> None:
    """Leave what a power cut leaves of the record of signatures: durable ones, and `size` bytes of the next."""
    home.recent.unlink(missing_ok=True)
    with home.journal.open("rb+") as file:
        begun = file.read(size)
        file.seek(0, os.SEEK_END)
        file.write(begun)


def _stored(home: Home, network: bytes) -> tuple[int, str | None]:
    """The step from which a node must restart, and the digest of its checkpoint's model, in hex."""
    checkpoint = load_checkpoint(home.checkpoint, network)
    if checkpoint is None:
        return max(0, last_proposed_step(home)), None
    return max(checkpoint.step, last_proposed_step(home)), digest_of(checkpoint.tensors["model"]).hex()


def _loss(home: Home, step: int, model: str | None) -> str | None:
    """Compare the node's last start to what it had stored; None if it lost nothing."""
    events = (json.loads(line) for line in reversed(read_log(home.log)) if '"node starts"' in line)
    start = next(event for event in events if event["event"] == "node starts")
    if start["step"] < step:
        return f"{home.path.name} restarted at step {start['step']}, not {step}"
    if model not in (None, start["model"]):
        return f"{home.path.name} restarted with another model than its checkpoint's"
    return None


def _describe(outcome: Recovery, limit_s: float) -> str:
    if outcome.missing:
        return f"{', '.join(outcome.missing)} did not step again within {limit_s:g} s"
    return f"all healthy nodes stepped again after {outcome.seconds:g} s"
