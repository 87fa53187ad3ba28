"""A testnet with injected faults: injects each, ends it, and measures how long the healthy nodes take to resume."""

import asyncio
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from itertools import chain, zip_longest
from typing import cast

from p2pnode.config.site.home import NetworkFolder
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD
from p2pnode.node.endings.record import read_record
from p2pnode.outputs.summary import PerturbationJson, SummaryJson
from p2pnode.storage.homes.run_sets import has_left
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
from p2pnode.testbed.testnet.stored_state import StoredState, blamed, last_proposed_step, lose_unflushed
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig, Watcher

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

    _LINK_S = 0.06
    """Faults drop packets, so an attempt to open a link must be given up sooner."""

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

    def _may_restart(self, node: NodeView) -> bool:
        return node.name not in self._down and super()._may_restart(node)

    def _step_of(self, node: NodeView) -> int:
        """Returns the last step in which the node has proposed. The steps count on through the runs of a set."""
        if self._set is not None:
            self._set.genesis_of(node)
        steps: int = self.plan.values["training"]["steps"]
        return node.run * steps + last_proposed_step(node.home)

    def _has_finished(self, node: NodeView) -> bool:
        return read_record(node.home).has_result if self._set is None else self._set.is_through(node)

    def _check(self) -> None:
        if self._perturbing is not None and self._perturbing.done():
            self._perturbing.result()
        for node in self.honest:
            if node.exit not in (None, EXIT_GOOD) and node.name not in self._down and not self._is_judged(node):
                raise TestnetFailed(
                    f"{node.name} ended by itself, with exit code {node.exit}: see {node.home.path}",
                    code="testnet.node-failed",
                )
        if self._active:
            self._moved = (-1, time.monotonic())  # a fault may stop all nodes: that is no stall
            self._check_fork_server()
        else:
            super()._check()

    async def _perturb(self) -> None:
        await self._wait(lambda: all(self._step_of(node) > 0 for node in self.honest), "the first steps")
        began = time.monotonic()
        for one in self.perturbations.perturbation:
            if one.at_s is not None:
                await asyncio.sleep(began + one.at_s - time.monotonic())
            while any(self._step_of(node) < (one.at_step or 0) for node in self.honest):
                await asyncio.sleep(POLL_S)
            unproven = (node for node in self.nodes if not node.honest or self._set is not None)
            await self._until_started([node for node in unproven if node.name in one.nodes])
            if any(map(self._has_finished, self.honest)):
                return
            self._active = True
            self.recovered.append(await self._inject(one))
            self._active = False
            self._report(f"{one}: {_describe(self.recovered[-1], self.perturbations.recover_s)}")

    async def _until_started(self, nodes: Sequence[NodeView]) -> None:
        """Wait for nodes whose start no new step has proven, so that they handle the next signal."""
        names = ", ".join(node.name for node in nodes)
        await self._wait(lambda: not any(node.starting for node in nodes), f"the start of {names}")

    async def _inject(self, one: Perturbation) -> Recovery:
        """Perturb, end the perturbation, and wait until the healthy nodes have resumed."""
        present = [node for node in self.nodes if node.honest or node.exit is None]  # an expelled node has ended
        nodes = [node for node in present if node.name in one.nodes]
        if one.kind not in _EXITS:
            split = await self._disturb(nodes, one)
            return replace(await self._until_stepped(self.perturbations.recover_s), split=split)
        stored = await self._restart(nodes, one)
        recovery = await self._until_stepped(self.perturbations.recover_s)
        restarted = [node for node in nodes if node.honest and node.name not in recovery.missing]
        await self._until_started([node for node in restarted if read_record(node.home).has_result])
        resumed = [stored[node.name] for node in restarted if node.name in stored]
        return replace(recovery, lost=tuple(loss for state in resumed for loss in state.losses()))

    async def _disturb(self, nodes: Sequence[NodeView], one: Perturbation) -> Split | None:
        """Pause nodes or disturb their links."""
        if one.kind in ("disconnect", "partition"):
            return await self._split(nodes, one)
        provider = self.plan.provider
        with ExitStack() as end:
            for node in nodes:
                if one.kind == "pause":
                    with _unless_finished(node):
                        provider.signal(node, signal.SIGSTOP)
                        end.callback(_unless_finished(node)(provider.signal), node, signal.SIGCONT)
                else:
                    provider.slow(self.nodes.index(node), one.megabits)
                    end.callback(provider.slow, self.nodes.index(node), None)
            await asyncio.sleep(one.for_s or 0.0)
        return None

    async def _split(self, nodes: Sequence[NodeView], one: Perturbation) -> Split:
        assert self.genesis is not None
        others = [node for node in self.nodes if node not in nodes]
        linked = one.kind == "partition" and not self.plan.relay  # the relay is on the side of the others
        parts = [nodes, others] if linked else [*([node] for node in nodes), others]
        recipe = self.genesis.resolved_recipe
        quorum = min(exchange.quorum(recipe.exchanging(self.genesis.committee)) for exchange in recipe.exchanges)
        stuck = [node for part in parts if len(part) < quorum for node in part if node.honest]
        with self._cut([[self.nodes.index(node) for node in part] for part in parts]):
            # Messages sent before the cut may complete the current step, but not the one after it.
            furthest = max(map(self._step_of, self.nodes))
            await asyncio.sleep(one.for_s or 0.0)
            stepped = tuple(node.name for node in stuck if self._step_of(node) > furthest + 1)
        return Split(tuple(map(len, parts)), quorum, stepped)

    def _cut(self, groups: Sequence[Sequence[int]]) -> ExitStack:
        """Separate the groups until the stack closes. Only the last one still reaches a relay."""
        provider, end = self.plan.provider, ExitStack()
        if self.plan.relay:
            for position in chain(*groups[:-1]):
                provider.unplug(position)
                end.callback(provider.plug, position)
        else:
            provider.partition(*groups)
            end.callback(provider.heal, *groups)
        return end

    async def _restart(self, nodes: Sequence[NodeView], one: Perturbation) -> dict[str, StoredState]:
        """End nodes and start them again. Returns what each had stored, unless it goes on with another run."""
        self._down, provider = one.nodes, self.plan.provider
        for node in nodes:
            node.honest = node.honest and one.kind != "liar"
            with _unless_finished(node):
                if one.kind == "full":
                    provider.fill_disk(node)
                else:
                    provider.signal(node, signal.SIGKILL if one.kind in ("kill", "power-cut") else signal.SIGTERM)
        await self._wait(lambda: all(node.exit is not None for node in nodes), f"the end of {', '.join(one.nodes)}")
        for node in nodes:
            stopped = node.script and node.exit == -signal.SIGTERM  # `attach` ends a script with the signal's code
            finished = (
                node.exit in (EXIT_GOOD, EXIT_FAILED) and read_record(node.home).has_result
            )  # before the fault came
            if not finished and (EXIT_GOOD if stopped else node.exit) != _EXITS[one.kind]:
                raise TestnetFailed(
                    f"{node.name} ended with exit code {node.exit}, not {_EXITS[one.kind]}: see {node.home.path}",
                    code="testnet.unexpected-exit-code",
                )
        stored = {node.name: state for node in nodes if (state := self._stored_by(node)) is not None}
        for node in nodes if one.kind == "power-cut" else ():
            lose_unflushed(node.home, random.randrange(1, _RECORD_BYTES))
        await asyncio.sleep(one.for_s or 0.0)
        for node in nodes:
            node.exit = None
            self._start(node)
        self._down = ()
        return stored

    def _stored_by(self, node: NodeView) -> StoredState | None:
        """Returns what a node that has ended must resume with. That is None between two runs of a set."""
        assert self.genesis is not None
        if self._set is None:
            return StoredState.of(node.home, self.genesis.network)
        genesis = self._set.genesis_of(node)
        return None if has_left(node.home, genesis) else StoredState.of(node.home, genesis.network)

    async def _until_stepped(self, limit_s: float) -> Recovery:
        """Wait until one node took a step that no node had taken, and every healthy node one that it had not.

        The files in the homes show this without asking a node that may hang. A node that proposed in a step may train
        the next one already; a proposal two steps later proves a new step.
        """
        before = {node.name: self._step_of(node) for node in self.honest}
        began, first_s = time.monotonic(), None

        def passed(node: NodeView, step: int) -> bool:
            return node.over or self._has_finished(node) or self._step_of(node) > step + 1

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
                raise TestnetFailed(
                    f"{event} took over {self.plan.stall_s:g} s: {self._why_stalled()}",
                    code="testnet.perturbation-timed-out",
                )
            await asyncio.sleep(POLL_S)

    def _sum_up(self) -> SummaryJson:
        summary = super()._sum_up()
        planned = self.perturbations
        byzantine = [node.name for node in self.nodes if not node.honest]
        accused = [row["accused"] for row in summary["evidence"]]
        accused += [name for node in self.honest for name in blamed(node.home)]
        return summary | {
            "recover_s": planned.recover_s,
            "perturbations": [
                cast(PerturbationJson, one.model_dump(exclude_none=True) | {"outcome": outcome and asdict(outcome)})
                for one, outcome in zip_longest(planned.perturbation, self.recovered)
            ],
            "failures": summary["failures"]
            + verdict(planned, self.recovered, accused, byzantine, summary["disagreement"] or 0.0),
        }


@contextmanager
def _unless_finished(node: NodeView) -> Iterator[None]:
    """A node may finish and exit just before a fault reaches it."""
    try:
        yield
    except ProcessLookupError, TestnetFailed:
        if not read_record(node.home).has_result:
            raise


def topology(plan: TestnetConfig, engine: str) -> TestnetTopology:
    """The network that a plan describes, with the faults that the engine can inject.

    Raises:
        ConfigError: as `TestnetConfig.draft`.
    """
    genesis, honest = plan.draft(), plan.nodes - plan.byzantine
    names = tuple(member.name for member in genesis.members)
    # A recovery is two steps, which may each wait for a late member. A script also loads its libraries anew.
    slack_s = 2 * genesis.resolved_recipe.patience_s + (plan.stall_s if plan.script else 0.0)
    faults = _PROVIDERS[engine].faults
    steps = genesis.training.steps * (1 + plan.nodes if genesis.leave_one_out else 1)
    return TestnetTopology(names[:honest], names[honest:], genesis.f, steps, engine, faults, slack_s)


def _describe(outcome: Recovery, limit_s: float) -> str:
    if outcome.missing:
        return f"{', '.join(outcome.missing)} did not step again within {limit_s:g} s"
    return f"all healthy nodes stepped again after {outcome.seconds:g} s"
