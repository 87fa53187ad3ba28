"""A network of real nodes on this machine: create it, start the nodes, watch them learn, and sum up.

Each node is an ordinary one, with a home, a key and sockets of its own. `p2pnode.testbed.testnet.fork_server` starts
their processes, and makes some of the nodes Byzantine.

A default must not make an accepted testnet fail, whatever its size, its data or the load of the machine. So the default
batch shrinks to a node's samples, and the default time for a stall grows with the steps' time. A value that the user
has chosen stays as it is.
"""

import asyncio
import json
import math
import os
import resource
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from itertools import cycle
from pathlib import Path
from typing import Any, ClassVar

import aiohttp
import numpy as np
from safetensors.numpy import load_file

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.recipe import Recipe
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings.declaration import Tell
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.config.site.threads import threads_for
from p2pnode.errors import EXIT_GOOD, ConfigError
from p2pnode.loop.probing.script_output import last_lines
from p2pnode.monitoring.headlines import one_proof_each
from p2pnode.monitoring.members.words import account_in, usual_account
from p2pnode.network.relay.service import save_url
from p2pnode.node.endings.record import read_record
from p2pnode.node.membership.equivocators import stored_proofs
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis, create_network, toml_entries
from p2pnode.node.runtime.startup.judge_secret import SEEDED_NETWORK
from p2pnode.outputs.history import as_history
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.status import ProofJson, as_status
from p2pnode.outputs.summary import AttackerJson, EvidenceFileJson, HonestNodeJson, SummaryJson
from p2pnode.sitedata.fit_record import read_fit
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.start_file import StartFile
from p2pnode.system.files import exists
from p2pnode.system.json_text import dump_json
from p2pnode.testbed.attacks.registry import FALSE_ALARMS, PoisonTarget, backdoor_among, parse, poison_attack
from p2pnode.testbed.batches import batch_note, smaller_batches
from p2pnode.testbed.testnet.fork_server import LoadOrder, LoadReport, NodeReport, TaskToLoad, count_samples
from p2pnode.testbed.testnet.placement import CPU, present_gpus
from p2pnode.testbed.testnet.processes import ProcessProvider
from p2pnode.testbed.testnet.provider import NodeView, Provider, StartOrder, TestnetFailed, free_ports
from p2pnode.testbed.testnet.relaying import FOLDER, relaying
from p2pnode.testbed.testnet.scripts import compare_scripts, script_notes, script_order
from p2pnode.testbed.testnet.sets.supervisor import RunResults, SetSupervisor, attacker_in_later_runs, start_wait
from p2pnode.testbed.testnet.supervision import BUSY_STALLS, StepTimes, work_of

__all__ = ("EVALUATIONS", "Ask", "NodeView", "Testnet", "TestnetConfig", "TestnetFailed", "Watcher", "free_ports")

EVALUATIONS = 20
"""Default number of times that each node evaluates its model."""

POLL_S = 0.5

_POLL_TIMEOUT_S, _FEW_POLLS_S = 2.0, 0.25
"""The time for an answer of one of a few nodes. It grows if the polls of many need a longer pause than this."""

_FILES, _FILES_PER_MEMBER = 64, 8
"""The open files that a node may need. While attempts to link cross, it has twice as many as afterwards."""

_LINKS_S_MAX = 86400.0
"""The longest `handshake_s` that a `node.toml` accepts."""

_POLLS_PER_S = 30
"""Most answers of all nodes in a second. Each takes some milliseconds of the shared cores."""

_POLLED_LINKS_PER_S, _POLLED_LINKS_S_MAX = 500, 8.0
"""A status describes each of the node's links. So many nodes are polled more rarely still, up to this pause."""


@dataclass(frozen=True, slots=True)
class TestnetConfig:
    """What to run.

    Args:
        out: folder of the genesis, the homes and the summary.
        values: `seed`, `f`, `recipe`, `training` of the genesis.
        nodes: number of nodes; the last `byzantine` of them are Byzantine.
        attacks: what the Byzantine nodes do.
        data_dir: folder of the task's files.
        stall_s: give up after this time without a step of an honest node, unless a node starts, computes or receives.
        evaluations: most times that each node evaluates its model.
        provider: where the nodes run. Enter it before the testnet runs.
        ban_s: length of a first ban. By default nobody is banned, so that attacks last to the end.
        poll_s: seconds between two polls of all nodes; longer if they are many.
        source: where the task's code is, if it is the user's own.
        start: the initial model, if the genesis names one.
        tensorboard: folder of the nodes' TensorBoard files.
        poisoned_share: the share of poisons among the samples of every honest node, in [0, 1].
        poison_target: the attack on gradients that they imitate.
        sites: the settings of each honest node's table. Byzantine nodes train on these tables too, in turn.
        compare: as in `NodeConfig`.
        script: the command of the user's script, which each member runs; empty for plain nodes.
        relay: whether all links run through one relay.
        devices: the devices among which the nodes are dealt in turn; see `placement`. If it is empty, plain nodes are
            dealt among the machine's GPUs, and scripts see the machine as it is. A `device` in `sites` comes first.
        fits_batch: whether the batch is a default, so that a node with fewer samples takes them all. Otherwise such a
            testnet is refused.
        adapts_stall: whether `stall_s` is a default, which grows where steps are slow; see `StepTimes`.
        tell: takes the notes on defaults that were adapted.
    """

    out: Path
    values: dict[str, Any]
    nodes: int
    byzantine: int
    attacks: tuple[str, ...]
    data_dir: str | None
    stall_s: float
    evaluations: int = EVALUATIONS
    provider: Provider = field(default_factory=ProcessProvider)
    ban_s: float = 0.0
    poll_s: float = POLL_S
    source: str | None = None
    start: bytes | StartFile | None = None
    tensorboard: Path | None = None
    poisoned_share: float = 0.0
    sites: Sequence[Mapping[str, object]] = ()
    compare: bool | None = None
    script: tuple[str, ...] = ()
    poison_target: PoisonTarget = "ascent"
    relay: bool = False
    devices: tuple[str, ...] = ()
    fits_batch: bool = False
    adapts_stall: bool = False
    tell: Tell = field(default=lambda _: None, compare=False)

    def draft(self, relays: tuple[str, ...] = ()) -> Genesis:
        """The genesis, with made-up keys and addresses.

        Raises:
            ConfigError: if a setting is wrong, or no theorem covers the recipe.
        """
        members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {}, relays=relays) for i in range(self.nodes)]
        return build_genesis(members, self.values)[0]


Watcher = Callable[[list[NodeView]], None]
Ask = Callable[[], Awaitable[object]]


class Testnet:
    """One run of a plan.

    Args:
        plan: what to run.
        began: when the command started, seconds since the epoch.
        watch: called with all nodes after each poll.
    """

    _LINK_S: ClassVar[float] = 0.3
    """The time for each link; a free core opens one in 10 ms. All nodes open their links at once, so each attempt may
    take as long as all together. No packet is lost here, so an attempt that timed out would only waste its work."""

    def __init__(self, plan: TestnetConfig, began: float, watch: Watcher) -> None:
        self.plan = plan
        self._began = began
        self._watch = watch
        self.nodes = [
            NodeView(
                f"node{i}",
                Home(plan.out / f"node{i}"),
                honest=i < plan.nodes - plan.byzantine,
                script=bool(plan.script),
            )
            for i in range(plan.nodes)
        ]
        self.genesis: Genesis | None = None
        self._set: SetSupervisor | None = None
        self._relay: RelayUrl | None = None
        self._fork_server: asyncio.subprocess.Process | None = None
        self._moved = (0, 0.0)
        """Steps and gradients of all honest nodes, and when that number last changed."""
        self._busy_at = -math.inf
        self._links = 0
        """The most links that the honest nodes have had together."""
        self._step_times = StepTimes()

    @property
    def honest(self) -> list[NodeView]:
        return [node for node in self.nodes if node.honest]

    async def run(self) -> SummaryJson:
        """Run to the end, and return the summary that is also in `summary.json`.

        Raises:
            TestnetFailed: if honest nodes failed or stalled.
            ConfigError: if a setting or a data file is wrong, or no theorem covers the recipe.
        """
        if self.plan.provider.preloads and not self.plan.script and find_spec("torch") is None:
            raise ModuleNotFoundError("No module named 'torch'", name="torch")  # before the fork server crashes on it
        async with AsyncExitStack() as running:
            if self.plan.relay:
                self._relay = await running.enter_async_context(relaying(self.plan.provider.host, self.plan.nodes))
            self._create()
            _allow_open_files(_FILES + _FILES_PER_MEMBER * self.plan.nodes)
            reports = await running.enter_async_context(self._forking())
            devices = self.plan.devices
            order, samples = self._task_to_load(), None
            if self.plan.provider.preloads and not self.plan.script:
                gpus, samples = await self._preload(reports, order)
                devices = devices or gpus
            if "split" in order:
                counted = await asyncio.to_thread(count_samples, order) if samples is None else samples
                self._fit_batches(counted)
            self._deal(devices)
            assert self.genesis is not None
            if self.genesis.leave_one_out:
                self._set = SetSupervisor(self.nodes, self.genesis, self.plan.stall_s)
            for node in self.nodes:
                self._start(node)
            listening = asyncio.create_task(self._listen(reports))
            try:
                await self._until_finished()
            finally:
                self._orders.close()
                await listening
        if self._set is not None:
            self._set.return_to_main()
        if self.plan.script and self.plan.compare:
            assert self.genesis is not None
            await compare_scripts(self.plan.script, self.nodes, self.genesis, self.plan.devices)
        summary = self._sum_up()
        if self.plan.script:
            summary["script_notes"] = script_notes(self.honest)
        if self.plan.byzantine:
            await self._judge_attacks(summary)
        if compared := [node for node in self.honest if node.result and node.result.get("comparison")]:
            from p2pnode.testbed.testnet.pooling import worth_joining  # imports torch

            summary["joining"] = await worth_joining(compared)
        NetworkFolder(self.plan.out).summary.write_text(dump_json(summary, indent=2) + "\n", encoding="utf-8")
        return summary

    async def _judge_attacks(self, summary: SummaryJson) -> None:
        """Adds the success of a backdoor to the summary, and the alarms of a set whose attackers aim at them."""
        backdoor = backdoor_among(self.plan.attacks)
        if backdoor is None and all(parse(attack).name != FALSE_ALARMS for attack in self.plan.attacks):
            return
        from p2pnode.testbed.testnet.backdoor import add_success  # imports torch
        from p2pnode.testbed.testnet.sets.alarms import add_alarms

        if backdoor is not None:
            await asyncio.to_thread(add_success, summary, self.honest, backdoor)
        is_judged = backdoor is None or "backdoor_success" in summary
        if is_judged and self._set is not None and summary["leave_one_out"]["complete"]:
            await asyncio.to_thread(add_alarms, summary, self.nodes, backdoor)

    def _create(self) -> None:
        plan = self.plan
        # Reject wrong settings before an earlier run is moved.
        relays = () if self._relay is None else (self._relay.text,)
        draft = plan.draft(relays)
        steps = int(plan.values["training"]["steps"])
        links_s = self._LINK_S * math.comb(plan.nodes, 2)
        settings = {
            "data_dir": plan.data_dir,
            "task": plan.source,
            "threads": None if plan.script else threads_for(draft, plan.nodes),
            "evaluate_every": max(1, steps // plan.evaluations) if plan.evaluations else 0,
            "ban_s": plan.ban_s,
            # All start at once, and some are killed. The later runs of a set begin whenever a node is ready.
            "start_wait_s": start_wait(plan.stall_s) if draft.leave_one_out else 0.0,
            "handshake_s": min(max(NodeConfig.model_fields["handshake_s"].default, links_s), _LINKS_S_MAX),
        }
        members = [
            replace(member, settings={**member.settings, **site, "compare": plan.compare if node.honest else False})
            for member, node, site in zip(
                plan.provider.place(self.nodes, settings), self.nodes, cycle(plan.sites or [{}])
            )
        ]
        if relays:
            members = [replace(member, address=None, relays=relays) for member in members]
        archive_previous_run(plan.out)
        self.genesis = create_network(plan.out, members, plan.values, plan.start)
        if self._relay is not None:
            save_url(plan.out / FOLDER, self._relay)

    def _deal(self, devices: Sequence[str]) -> None:
        """Gives each node one of the devices, and writes it into the `node.toml` of a plain node that names none.

        A machine's only GPU is the default of every node. It is not written, so that the homes also work elsewhere,
        and a task that fails on the GPU trains on the CPU.
        """
        for node, device in zip(self.nodes, cycle(devices)):
            node.device = device
            if node.script:
                continue
            config = NodeConfig.load(node.home.config)
            if "device" in config.model_fields_set:
                node.device = config.device
            elif self.plan.devices or len(devices) > 1:
                _add_settings(node.home, device=device)

    def _fit_batches(self, samples: Sequence[int]) -> None:
        """Lets each node with fewer samples than a default batch take them all, by `local_batch` in its `node.toml`.

        Raises:
            ConfigError: if a node has no sample, or fewer than a batch that the user has chosen.
        """
        assert self.genesis is not None
        batch, plan = self.genesis.training.local_batch, self.plan
        counts = {
            node.name: count
            for node, count in zip(self.nodes, samples, strict=False)
            if count >= batch or NodeConfig.load(node.home.config).local_batch is None
        }
        if smaller := smaller_batches(batch, counts, is_default=plan.fits_batch):
            for node in self.nodes:
                if node.name in smaller:
                    _add_settings(node.home, local_batch=smaller[node.name])
            plan.tell(batch_note(batch, smaller, plan.nodes))

    # Processes.

    @asynccontextmanager
    async def _forking(self) -> AsyncIterator[asyncio.StreamReader]:
        """Run the fork server. It ends every node when its standard input ends, so also when this process is killed."""
        assert self.genesis is not None
        exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
        variables = {
            "no_proxy": f"{exempt},{self.plan.provider.host}/24".lstrip(","),
            SEEDED_NETWORK: self.genesis.members[0].public_key,
        }
        self._fork_server = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "p2pnode.testbed.testnet.fork_server",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=os.environ | variables,
            start_new_session=True,  # Ctrl-C reaches only this process, which then stops the nodes cleanly
        )
        assert self._fork_server.stdout is not None
        try:
            yield self._fork_server.stdout
        finally:
            self._orders.close()
            await self._fork_server.wait()

    @property
    def _orders(self) -> asyncio.StreamWriter:
        """The fork server's standard input; closing it stops all nodes."""
        assert self._fork_server is not None
        assert self._fork_server.stdin is not None
        return self._fork_server.stdin

    def _order(self, order: LoadOrder | StartOrder) -> None:
        self._orders.write(json.dumps(order).encode() + b"\n")

    def _task_to_load(self) -> TaskToLoad:
        """The task has no `split` for scripts, tables and padded batches, where a node may have less than a batch."""
        assert self.genesis is not None
        plan, training = self.plan, self.genesis.training
        order: TaskToLoad = {"task": training.task, "source": plan.source, "data_dir": plan.data_dir}
        if not (plan.script or training.is_of_tables or training.pad_batch):
            order["split"] = {"nodes": plan.nodes, "seed": self.genesis.seed, "alpha": training.alpha}
        return order

    async def _preload(
        self, reports: asyncio.StreamReader, order: TaskToLoad
    ) -> tuple[tuple[str, ...], list[int] | None]:
        """Lets the fork server load torch and the task. Returns the machine's GPUs, and the report's `samples`."""
        self._order({"load": order})
        loading = asyncio.create_task(reports.readline())
        while not loading.done():
            self._watch(self.nodes)
            await asyncio.wait([loading], timeout=self.plan.poll_s)
        if not loading.result():
            raise TestnetFailed("the fork server ended; its error is above", code="testnet.fork-server-ended")
        report: LoadReport = json.loads(loading.result())
        if (refusal := report.get("refused")) is not None:
            raise ConfigError(refusal["text"], code=refusal["code"], remedy=refusal["remedy"])
        # Outside Linux, the fork server loads nothing.
        gpus = tuple(report["gpus"]) if "gpus" in report else await asyncio.to_thread(present_gpus)
        return gpus, report.get("samples")

    def _start(self, node: NodeView) -> None:
        if self._set is not None:
            self._set.enter(node)
        folder, share = self.plan.tensorboard, self.plan.poisoned_share
        poisons = [poison_attack(self.plan.poison_target, share)] if share else []
        order: StartOrder = {
            "name": node.name,
            "home": str(node.home.path.absolute()),  # The task's code may change the directory.
            "attacks": poisons if node.honest else list(self.plan.attacks),
            "liars": [other.name for other in self.nodes if not other.honest],
            "tensorboard": str(folder.resolve()) if folder is not None else None,
        }
        if self.plan.script:
            assert self.genesis is not None
            index = self.nodes.index(node)
            order = script_order(self.plan.script, order, index, self.genesis, self.plan.devices, node.left_out)
        node.started_at = time.monotonic()
        self._order(self.plan.provider.start(self.nodes.index(node), order))

    async def _listen(self, reports: asyncio.StreamReader) -> None:
        by_name = {node.name: node for node in self.nodes}
        while line := await reports.readline():
            report: NodeReport = json.loads(line)
            node = by_name[report["name"]]
            node.pid = report.get("pid")
            if "exit" in report:
                self._ended(node, report["exit"])

    def _ended(self, node: NodeView, code: int) -> None:
        """Records the end of a node's process, or starts the node again if it has a further run to take."""
        if self._set is not None and not node.script:
            self._set.genesis_of(node)
        node.read_result()
        if self._set is None:
            node.exit = code
        elif self._may_restart(node) and self._set.goes_on(node, code):
            self._start(node)
        else:
            node.exit = EXIT_GOOD if self._set.was_stopped(node) and code == -signal.SIGTERM else code

    def _may_restart(self, node: NodeView) -> bool:
        return not self._orders.is_closing()

    # Watching.

    async def _until_finished(self) -> None:
        self._moved = (0, time.monotonic())
        async with self._asking() as ask:
            while not self._all_over():
                await asyncio.gather(ask(), asyncio.sleep(max(self.plan.poll_s, self._polls_s)))
                for node in () if self._set is None else self._set.follow():
                    with suppress(OSError, TestnetFailed):  # it has just ended
                        self.plan.provider.signal(node, signal.SIGTERM)
                self._watch(self.nodes)
                self._check()

    @property
    def _polls_s(self) -> float:
        """The least time between two polls of all nodes."""
        n = len(self.nodes)
        return max(n / _POLLS_PER_S, min(n**2 / _POLLED_LINKS_PER_S, _POLLED_LINKS_S_MAX))

    @asynccontextmanager
    async def _asking(self) -> AsyncIterator[Ask]:
        """A function that polls all nodes at once. A paused node delays no other: its poll continues."""
        polls: dict[str, asyncio.Task[None]] = {}
        timeout = aiohttp.ClientTimeout(total=_POLL_TIMEOUT_S * max(1.0, self._polls_s / _FEW_POLLS_S))
        async with aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(limit=0)) as session:

            async def ask() -> None:
                for node in self.nodes:
                    if node.name not in polls or polls[node.name].done():
                        polls[node.name] = asyncio.create_task(_poll(session, node))
                done, _ = await asyncio.wait(polls.values(), timeout=self.plan.poll_s)
                for poll in done:
                    poll.result()

            try:
                yield ask
            finally:
                for poll in polls.values():
                    poll.cancel()
                await asyncio.gather(*polls.values(), return_exceptions=True)

    def _all_over(self) -> bool:
        return all(node.over for node in self.honest)

    def _check(self) -> None:
        """Raise `TestnetFailed` if an honest node failed, an attack could not begin, or the steps have stalled."""
        # Once its peers have finished a run, an attacker that they shut out fails for that reason.
        for node in () if any(node.run or node.result for node in self.honest) else self.nodes:
            if not node.honest and (node.exit or 0) > 0 and not (node.step or node.result):
                raise TestnetFailed(
                    f"{node.name} could not begin its attack: {_why_failed(node.home)}", code="testnet.node-failed"
                )
        for node in self.honest:
            if node.exit is not None and node.exit > 0 and not self._is_judged(node):
                raise TestnetFailed(
                    f"{node.name} failed with exit code {node.exit}: {_why_failed(node.home)}",
                    remedy="if the task runs only on the CPU, add --device cpu" if self._was_given_a_gpu(node) else "",
                    code="testnet.node-failed",
                )
        if all(node.exit is not None and node.result is None for node in self.honest):
            raise TestnetFailed("every honest node was killed", code="testnet.all-nodes-killed")
        self._check_fork_server()
        progress = sum(node.step + 1 for node in self.honest if node.status) + sum(n.over for n in self.honest)
        progress += sum(node.latest.get("gradients", 0) for node in self.honest if node.latest)
        # A link that closes and opens again is no progress.
        self._links = max(self._links, sum(len(n.latest.get("connected", ())) for n in self.honest if n.latest))
        progress += self._links
        now, stall_s = time.monotonic(), self.plan.stall_s
        limit = self._step_times.stall_s(stall_s) if self.plan.adapts_stall else stall_s
        alive = (node for node in self.nodes if node.script or not node.status or now - node.heard_at <= limit)
        if any(work_of(node) for node in alive if node.honest or self._is_awaited(node)):
            self._busy_at = now
        if progress != self._moved[0]:
            self._moved = (progress, now)
            self._step_times.progressed(max((node.run, node.step) for node in self.honest), now)
            return
        busy_s = max(limit, BUSY_STALLS * stall_s)
        for since, seconds in ((max(self._moved[1], self._busy_at), limit), (self._moved[1], busy_s)):
            if now - since > seconds:
                remedy = "if the nodes only need more time, raise --stall"
                raise TestnetFailed(
                    f"no step in {seconds:g} s: {self._why_stalled()}", remedy=remedy, code="testnet.stalled"
                )

    def _is_judged(self, node: NodeView) -> bool:
        """Returns whether the summary explains why this node has ended with an error: one of its runs has failed."""
        if self._set is not None and not node.script:
            return self._set.is_through(node)
        return node.has_failed_run

    def _was_given_a_gpu(self, node: NodeView) -> bool:
        """Returns whether the node was dealt a GPU that the user did not ask for, and has never answered."""
        return not (self.plan.devices or node.status) and node.device not in (None, CPU)

    def _is_awaited(self, node: NodeView) -> bool:
        return any(node.name in other.waiting_for for other in self.honest)

    def _check_fork_server(self) -> None:
        assert self._fork_server is not None
        if self._fork_server.returncode is not None:
            raise TestnetFailed("the process that starts the nodes was killed", code="testnet.fork-server-ended")

    def _why_stalled(self) -> str:
        causes = [
            f"{node.name} waits at step {node.step} for {', '.join(node.waiting_for)}"
            for node in self.honest
            if not node.over and node.waiting_for
        ]
        causes += [f"{node.name} {work}" for node in self.nodes if (work := work_of(node))]
        if dead := [node.name for node in self.nodes if node.exit is not None]:
            causes.append(f"{', '.join(dead)} ended")
        return "; ".join(causes) or "no node waits for another"

    # Summing up.

    def _sum_up(self) -> SummaryJson:
        assert self.genesis is not None
        finished = [node for node in self.honest if node.result is not None]
        if not finished:
            raise TestnetFailed("no honest node finished", code="testnet.no-node-finished")
        results = [node.result for node in finished if node.result is not None]
        accuracies = [result["accuracy"] for result in results if result["accuracy"] is not None]
        measured = len(accuracies) == len(results)  # a model that diverged has none
        first = max(result["first_step_at"] for result in results)
        last = max(result["last_step_at"] for result in results)
        recipe, steps = self.genesis.resolved_recipe, self.genesis.training.steps
        latest = max(results, key=lambda result: result["first_step_at"])  # perhaps a member that joined
        timed = latest["steps"] + latest["skipped"]
        warned = (finding for result in results for finding in result.get("findings", ()))
        left = next((one["message"] for one in warned if one["code"] == "run.left-the-gpu"), None)
        summary: SummaryJson = {
            "version": results[0]["version"],
            "nodes": self.plan.nodes,
            "byzantine": self.plan.byzantine,
            "f": self.genesis.f,
            "recipe": self.genesis.recipe.name,
            "differences": recipe.codec,
            "collusion": recipe.collusion,
            "shared_noise": recipe.shares_noise,
            "exchanges": [
                {
                    "what": exchange.what,
                    "broadcast": exchange.broadcast,
                    "gathered": exchange.quorum(recipe.exchanging(self.genesis.committee)),
                    "rule": exchange.rule,
                    "sub_rounds": exchange.sub_rounds(steps - 1),
                }
                for exchange in recipe.exchanges
            ],
            "task": self.genesis.training.task,
            "attack": ",".join(self.plan.attacks) if self.plan.byzantine else None,
            "engine": self.plan.provider.engine,
            "relay": None if self._relay is None else str(self._relay),
            "seed": self.genesis.seed,
            "steps": steps,
            "devices": {node.name: CPU if left else node.device for node in self.nodes if node.device is not None},
            "device_notes": [left] if left else [],
            "seconds": round(time.time() - self._began, 2),
            "startup_seconds": round(first - self._began, 2),
            "steps_per_second": round((timed - 1) / (last - first), 2) if last > first else None,
            "accuracy_min": min(accuracies) if measured else None,
            "accuracy_mean": statistics.mean(accuracies) if measured else None,
            "disagreement": disagreement(finished),
            "scores": results[0].get("scores"),
            "data_notes": {one["name"]: notes for one in results if (notes := self._new_notes(one))},
            "honest": [_node_row(node) for node in self.honest],
            "attackers": [_attacker_row(node.name, finished, recipe) for node in self.nodes if not node.honest],
            "evidence": [row for node in self.honest for row in _evidence_rows(node)],
            "proofs": one_proof_each(proof for node in self.honest for proof in _proofs_in(node.home)),
            "account": usual_account(map(account_in, results)),
            "lowered": max((result["lowered"] for result in results), key=len),
            "failures": failed_runs(results, self.genesis.f),
        }
        if not recipe.shares_noise:
            del summary["shared_noise"]
        if self.genesis.training.newton:
            fit = read_fit(finished[0].home, self.genesis).model
            summary["newton"] = {"converged": fit.converged, "steps": fit.steps}
            for attacker in summary["attackers"]:  # No vector reaches the rule in the rounds after convergence.
                attacker["exchanges"] = max(attacker["aggregated"], min(attacker["exchanges"], fit.rounds or steps))
        if self._set is not None:
            of_runs = self._set.results()
            summary["leave_one_out"] = self._set.sum_up(of_runs)
            summary["failures"] += self._failures_of_set(of_runs, self.genesis.f)
            if {parse(attack).name for attack in self.plan.attacks} == {FALSE_ALARMS}:
                summary["attackers"] = [attacker_in_later_runs(row["name"], of_runs) for row in summary["attackers"]]
        return summary

    def _failures_of_set(self, results: RunResults, f: int) -> list[str]:
        """Returns a sentence for each run that an honest node lacks, and for each failure in a later run."""
        failures = []
        for left_out, by_node in results.items():
            run = "the main run" if left_out is None else f"the run without {left_out}"
            if lacking := [node.name for node in self.honest if node.name not in by_node]:
                failures.append(f"{run}: {', '.join(lacking)} did not finish it")
            if left_out is not None:
                failures += [f"{run}: {failure}" for failure in failed_runs(list(by_node.values()), f)]
        return failures

    def _new_notes(self, result: ResultJson) -> list[str]:
        """A node's notes on its data. Those on its table's file were shown when the network was created."""
        return [note for note in result.get("data_notes", ()) if not note.startswith(str(self.plan.out))]


def _add_settings(home: Home, **settings: object) -> None:
    with home.config.open("a", encoding="utf-8") as file:
        file.write(toml_entries(settings))


def _allow_open_files(needed: int) -> None:
    """Raises this process's limit of open files as far as needed and allowed. The nodes inherit it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (needed if hard == resource.RLIM_INFINITY else min(needed, hard), hard)
        )


async def _poll(session: aiohttp.ClientSession, node: NodeView) -> None:
    try:
        async with session.get(node.url("status")) as answer:
            status = as_status(await answer.json())
    except OSError, aiohttp.ClientError, TimeoutError, ValueError:
        return  # not up yet, ended, or paused
    node.status, node.heard_at = status, time.monotonic()
    if status["finished"]:
        node.read_result()


def failed_runs(results: Sequence[ResultJson], f: int) -> list[str]:
    """Why honest nodes' runs failed. Empty if only f or fewer were away, while the others took the steps."""
    failed = [result for result in results if result.get("failure")]
    only_away = all(one["skipped"] and not one["discarded"] and one.get("certified") is not False for one in failed)
    if len(failed) <= min(f, len(results) - 1) and only_away:
        return []
    return [f"{result['name']}: {result['failure']}" for result in failed]


def disagreement(nodes: list[NodeView]) -> float:
    """The largest ‖x_i − x_j‖₂ / ‖x_i‖₂ over the nodes' final models."""
    models = [load_file(node.home.checkpoint)["model"].astype(np.float64) for node in nodes]
    differing = ((one, other) for one in models for other in models if not np.array_equal(one, other))
    return max((float(np.linalg.norm(one - other) / np.linalg.norm(one)) for one, other in differing), default=0.0)


def archive_previous_run(folder: Path) -> None:
    """Rename the folder of an earlier run to FOLDER.1, FOLDER.2, …

    Raises:
        ConfigError: if the folder holds something else, one of its nodes runs, or it cannot be read or renamed.
    """
    try:
        if not exists(folder) or (folder.is_dir() and not any(folder.iterdir())):
            return
        if not exists(NetworkFolder(folder).genesis):
            raise ConfigError(
                f"--out {folder}: it holds something else than a testnet",
                remedy="choose another folder",
                code="testnet.folder-not-empty",
            )
        for pid_file in sorted(folder.glob("*/pid")):
            with Home(pid_file.parent).lock():
                pass  # raises if the node runs
        number = 1
        while exists(archive := folder.with_name(f"{folder.name}.{number}")):
            number += 1
        folder.rename(archive)
    except OSError as error:
        raise ConfigError(
            f"--out {folder}: {error.strerror}", remedy="choose another folder", code="testnet.unusable-folder"
        ) from error


def _why_failed(home: Home) -> str:
    """The cause in the run's record, or the last line of the node's output if it ended before it could record one."""
    record = read_record(home)
    if reason := record.refusal or record.cause:
        return f"{reason} (more in {home.log})"
    if exists(home.output) and (lines := last_lines(home.output, 1)):
        return f"{lines[-1]} (more in {home.output})"
    return f"{home.path} has no output"


def _node_row(node: NodeView) -> HonestNodeJson:
    result = node.result or as_result({"steps": node.step})  # a node that was killed has no other key
    model = digest_of(np.fromfile(node.home.model, np.uint8)).hex() if result.get("certified") else None
    return {
        "name": node.name,
        "accuracy": result.get("accuracy"),
        "loss": result.get("loss"),
        "metrics": result.get("metrics"),
        "privacy": result.get("privacy"),
        "steps": result["steps"],
        "failure": result.get("failure"),
        "certified": result.get("certified"),
        "bytes_sent": result.get("bytes_sent"),
        "bytes_received": result.get("bytes_received"),
        "peak_rss_mib": result.get("peak_rss_mib"),
        "used_by_peers": result.get("used_by_peers"),
        "calibration": result.get("calibration"),
        "roc": result.get("roc"),
        "choice": result.get("choice"),
        "verdicts": result.get("verdicts"),
        "findings": result.get("findings"),
        "model_file": model,
        "exit": node.exit,
    }


def _attacker_row(name: str, honest: list[NodeView], recipe: Recipe) -> AttackerJson:
    results = [node.result for node in honest if node.result is not None]
    # A round may lack the update of a late node. In the other recipes, only a node that catches up lacks its own.
    exchanges = [one["steps"] if recipe.consensus else max(one["aggregated"].values(), default=0) for one in results]
    shares = []
    for node in honest:
        if not exists(node.home.history):
            continue
        history = as_history(json.loads(node.home.history.read_text(encoding="utf-8")))
        if name not in history.get("members", ()):  # the others have expelled it
            continue
        views = [view for step in history["steps"] for view in step["exchanges"] if view and view["looked"]]
        member = history["members"].index(name)
        shares += [(view["excluded"][member], view["usual"]) for view in views if view["excluded"][member] is not None]
    excluded, usual = (
        (round(statistics.mean(each), 3) for each in zip(*shares, strict=True)) if shares else (None, None)
    )
    return {
        "name": name,
        "aggregated": round(statistics.mean(one["aggregated"].get(name, 0) for one in results)),
        "exchanges": round(statistics.mean(exchanges)),
        "excluded": excluded,
        "excluded_usual": usual,
    }


def _proofs_in(home: Home) -> list[ProofJson]:
    return [] if (genesis := genesis_in(home.genesis)) is None else stored_proofs(home, genesis)


def _evidence_rows(node: NodeView) -> list[EvidenceFileJson]:
    files = [(file, file.stem.partition(".")) for file in sorted(node.home.evidence.glob("*.evidence"))]
    return [{"accused": accused, "fault": fault, "file": str(file)} for file, (accused, _, fault) in files]
