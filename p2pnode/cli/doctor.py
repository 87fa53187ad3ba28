"""Checks a home before its node runs, and reports every problem with a remedy."""

import os
import resource
import shutil
import stat
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Literal, TypeVar

from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home, load_genesis, load_member
from p2pnode.config.keys import NodeKey, PassphrasePrompt, no_passphrase
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.recipe import Recipe
from p2pnode.errors import P2PNodeError
from p2pnode.network.connectivity import running, unlinked_pairs
from p2pnode.network.listener import listen
from p2pnode.network.probe import ProbeResult, probe_own_address, probe_peers
from p2pnode.node.runtime.task_setup import needs_code, site_task
from p2pnode.protocols.header import NETWORK_BYTES, PeerId
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.signer import DurableSigner
from p2pnode.training.devices import resolve_devices

Verdict = Literal["good", "note", "bad"]
Known = TypeVar("Known")

CLOCK_APART_S = 30.0
"""Larger clock differences make logs hard to compare. Nothing else depends on clocks."""

_BASE_BYTES = 300 * 2**20
"""Memory of a node with a small model, mostly torch."""

_DISK_SPARE_BYTES = 100 * 2**20
"""For logs, evidence and the journal."""

_CONNECT = "open the port of one of them, or give both addresses in an overlay such as WireGuard"

_DESCRIPTORS_SPARE = 64
_DESCRIPTORS_PER_MEMBER = 4  # two channels of a link, and of its replacement


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Args:
        verdict: "good", "note" (the node can run) or "bad" (it cannot, or not with its peers).
        message: with a remedy for every problem.
    """

    check: str
    verdict: Verdict
    message: str


def examine(home: Home, patience_s: float, ask: PassphrasePrompt = no_passphrase) -> list[Finding]:
    """All findings, in the order in which they would stop a node. The home is not changed, and its node may be running.

    Args:
        patience_s: timeout for the peers, which are contacted in parallel.
    """
    examination = _Examination(home, patience_s, ask)
    examination.run()
    return examination.findings


class _Examination:
    """Runs the checks in order. Checks that depend on a failed one are skipped."""

    def __init__(self, home: Home, patience_s: float, ask: PassphrasePrompt) -> None:
        self.findings: list[Finding] = []
        self._home = home
        self._patience_s = patience_s
        self._passphrase = ask
        self._runs = False

    def run(self) -> None:
        if not self._check_folder():
            return
        home = self._home
        identity = self._try(
            "key",
            lambda: NodeKey.load(home.key, self._passphrase),
            lambda key: f"Ed25519, {key.public_key.hex()[:16]}…",
        )
        if identity is not None:
            self._check_key_file()
        config = self._try("settings", lambda: NodeConfig.load(home.config), lambda config: f"of {config.name}")
        genesis = self._try("genesis", lambda: load_genesis(home, config), _describe_genesis)
        if identity is not None and not self._runs:
            network = bytes(NETWORK_BYTES) if genesis is None else genesis.network
            self._try("journal", lambda: DurableSigner(identity, home.journal, network).close(), lambda _: "intact")
        if config is not None:
            self._check_ports(config)
            self._try("device", lambda: resolve_devices(config.device), lambda found: ", ".join(map(str, found)))
        if identity is None or config is None or genesis is None:
            return
        found = self._try(
            "member",
            lambda: load_member(home, genesis, config.name, self._passphrase),
            lambda one: f"number {one[0]} in the genesis",
        )
        self._check_checkpoint(genesis)
        dimension = self._check_task(genesis, config)
        if dimension is not None:
            self._check_room(dimension, len(genesis.members), genesis.resolved_recipe, genesis.training.steps)
        self._check_descriptors(len(genesis.members))
        if found is not None:
            self._check_peers(genesis, config, *found)

    def _check_task(self, genesis: Genesis, config: NodeConfig) -> int | None:
        """The number of exchanged parameters."""
        model = genesis.training.model
        if model is not None and needs_code(genesis, config):
            self._find("task", "note", f"{model.parameters:,} parameters; p2pnode.fit brings the code, or run --task")
            return model.parameters
        me = next((i for i, member in enumerate(genesis.members) if member.name == config.name), 0)
        task = self._try(
            "task", lambda: site_task(self._home, genesis, config, me=me), lambda one: f"{one.dimension:,} parameters"
        )
        if task is None:
            return None
        counts = task.site.counts
        self._find(
            "data", "good", f"{counts.has:,} samples; trains on {counts.trains_on:,}, tests on {counts.tests_on:,}"
        )
        for note in task.site.notes:
            self._find("data", "note", note)
        return task.dimension

    def _try(self, check: str, act: Callable[[], Known], describe: Callable[[Known], str]) -> Known | None:
        """The result of `act`, or None and a finding for its error."""
        try:
            known = act()
        except P2PNodeError as error:
            self._find(check, "bad", str(error))
            return None
        except OSError as error:
            self._find(check, "bad", f"{error.filename}: {error.strerror}. Remedy: make it readable for this user")
            return None
        self._find(check, "good", describe(known))
        return known

    def _find(self, check: str, verdict: Verdict, message: str) -> None:
        self.findings.append(Finding(check, verdict, message))

    def _judge(self, check: str, problem: str | None, good: str) -> None:
        self._find(check, "good" if problem is None else "bad", problem or good)

    def _check_folder(self) -> bool:
        path = self._home.path
        if not path.is_dir():
            self._find("home", "bad", f"{path}: no such folder. Remedy: create it with `p2pnode keygen` or `init`")
            return False
        if self._home.retirement() is not None:
            self._try("home", self._home.require_active, str)
            return False
        try:
            with TemporaryFile(dir=path):
                pass
        except OSError as error:
            self._find(
                "home", "bad", f"{path}: {error.strerror}. Remedy: make it writable for this user, and free disk space"
            )
            return False
        holder = self._home.lock_owner_pid()
        self._runs = holder is not None
        self._find("home", "good", f"its node runs as process {holder}" if self._runs else "writable")
        return True

    def _check_key_file(self) -> None:
        mode = stat.S_IMODE(self._home.key.stat().st_mode)
        problem = f"{self._home.key}: mode {mode:04o}. Remedy: chmod 600 {self._home.key}" if mode & 0o077 else None
        self._judge("key file", problem, "readable only by its owner")

    def _check_ports(self, config: NodeConfig) -> None:
        if self._runs:
            return
        for what, address in (("listen", config.listen), ("admin", config.admin)):
            problem = None
            try:
                listen(address).close()
            except OSError as error:
                remedy = f"free it, or change `{what}` in {self._home.config}"
                problem = f"{what} = {address}: {error.strerror}. Remedy: {remedy}"
            self._judge("ports", problem, f"{what} = {address} is free")

    def _check_checkpoint(self, genesis: Genesis) -> None:
        def unusable(path: Path, why: str) -> None:
            self._find("checkpoint", "note", f"{path}: {why}. The node restarts from the first model, then catches up")

        checkpoint = load_checkpoint(self._home.checkpoint, genesis.first_network, unusable)
        if checkpoint is not None:
            self._find("checkpoint", "good", f"of step {checkpoint.step}")

    def _check_room(self, parameters: int, n: int, recipe: Recipe, steps: int) -> None:
        """Check the disk space for two checkpoints and the retained vectors, and the memory for a step."""
        model, vector = 4 * parameters, 4 * recipe.slice_length(parameters)
        retained = 1 + recipe.retained_steps
        own, others = retained + 1, retained * (n - 1) if recipe.total else 0
        disk = 4 * model + (own + others) * recipe.slots(steps) * vector + _DISK_SPARE_BYTES
        memory = 4 * model + 2 * n * vector + _BASE_BYTES
        free = shutil.disk_usage(self._home.path).free
        problem = f"{_mib(free)} free, {_mib(disk)} needed. Remedy: free disk space" if free < disk else None
        self._judge("disk", problem, f"{_mib(free)} free")
        pages = "SC_AVPHYS_PAGES" if "SC_AVPHYS_PAGES" in os.sysconf_names else "SC_PHYS_PAGES"  # macOS: all memory
        available = os.sysconf(pages) * os.sysconf("SC_PAGE_SIZE")
        if available < memory and not self._runs:
            message = f"{_mib(available)} free, the node may use {_mib(memory)}. Remedy: stop other processes"
            self._find("memory", "note", message)

    def _check_descriptors(self, n: int) -> None:
        allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        needed = _DESCRIPTORS_PER_MEMBER * n + _DESCRIPTORS_SPARE
        if allowed < needed:
            self._find("limits", "bad", f"{allowed} open files allowed, {needed} needed. Remedy: ulimit -n {needed}")

    def _check_address(self, config: NodeConfig, address: str, me: PeerId, answer: ProbeResult) -> bool:
        """Whether the node's address in the genesis leads to its port, from this machine."""
        trouble = None if answer.member == me else answer.trouble or "another member answers"
        if not self._runs:
            try:
                server = listen(config.listen)
            except OSError:  # `_check_ports` has reported it
                return True
            with server:
                trouble = probe_own_address(server, address, self._patience_s)
        if trouble is None:
            self._find("address", "good", f"{address} leads to this node")
        else:
            message = (
                f"{address} does not lead to listen = {config.listen} from here: {trouble}. If peers fare no better, "
                "the node links only to members with an open port. Remedy: forward the port, or correct `listen`"
            )
            self._find("address", "note", message)
        return trouble is None

    def _check_peers(self, genesis: Genesis, config: NodeConfig, me: PeerId, identity: NodeKey) -> None:
        members, names = genesis.committee.members, [member.name for member in genesis.members]
        probed = probe_peers(self._home, genesis, identity, members, self._patience_s)
        answers = dict(zip(members, probed, strict=True))
        views = {peer: one.view for peer, one in answers.items() if one.member == peer and one.view is not None}
        is_open = self._check_address(config, genesis.members[me].address, me, answers.pop(me))
        closed = running(views) & {peer for peer, one in answers.items() if one.member is None and not one.refused}
        for peer, answer in answers.items():
            if peer in closed:
                message = f"{genesis.members[peer].address}: {answer.trouble}. It runs, and must dial this node itself"
                self._find(f"peer {names[peer]}", "note", message)
            else:
                self.findings.append(_peer_finding(genesis, peer, answer))
        for a, b in unlinked_pairs(views):
            message = f"{names[a]} and {names[b]} both run, but have no link. Remedy: unless one is banned or has just "
            self._find("pairs", "bad" if me in (a, b) else "note", f"{message}started, {_CONNECT}")
        for peer in () if is_open or me in running(views) else sorted(closed):
            message = f"{names[me]} and {names[peer]} cannot connect: neither answers at its address from here"
            self._find("pairs", "bad", f"{message}. Remedy: {_CONNECT}")
        reached = sum(answer.member is not None for answer in answers.values())
        quorum = genesis.committee.gather_quorum - 1
        if reached < quorum:
            enough = "1 is" if quorum == 1 else f"{quorum} are"
            self._find("peers", "note", f"{reached} reached; the node starts to learn when {enough} connected")


def _peer_finding(genesis: Genesis, peer: PeerId, answer: ProbeResult) -> Finding:
    """Whether the right member answers at the address, with a similar clock."""
    member, apart = genesis.members[peer], answer.clock_apart_s
    check, where = f"peer {member.name}", member.address
    if answer.refused:
        remedy = "" if "Remedy: " in answer.trouble else ". Remedy: give both nodes the same genesis"
        return Finding(check, "bad", f"{where}: {answer.trouble}{remedy}")
    if answer.member is None:
        message = f"{where}: {answer.trouble}. It may not run yet. Remedy: else check its address and firewall"
        return Finding(check, "note", message)
    if answer.member != peer:
        other = genesis.members[answer.member].name
        return Finding(check, "bad", f"{where}: {other} answers. Remedy: correct the address in the genesis")
    if abs(apart) > CLOCK_APART_S:
        return Finding(check, "note", f"reached, but its clock differs by {apart:+.0f} s. Remedy: use NTP on both")
    return Finding(check, "good", f"reached at {where}")


def _describe_genesis(genesis: Genesis) -> str:
    return f"network {genesis.network.hex()[:16]}…, n={len(genesis.members)}, f={genesis.f}, {genesis.recipe.name}"


def _mib(nbytes: int) -> str:
    return f"{nbytes / 2**20:,.0f} MiB"
