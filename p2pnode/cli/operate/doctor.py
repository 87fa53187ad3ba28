"""Checks a home before its node runs, and reports every problem with a remedy."""

import os
import resource
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

from p2pnode.cli.operate.doctor_network import judge
from p2pnode.cli.operate.home_situation import situation_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt, no_passphrase
from p2pnode.config.site.home import Home, load_genesis, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.extensions.user_code import describe_error
from p2pnode.findings import Finding, Verdict
from p2pnode.monitoring.situation.state import RunState
from p2pnode.network.diagnosis.survey import survey
from p2pnode.network.listener import listen
from p2pnode.node import admission
from p2pnode.node.endings.record import read_record
from p2pnode.node.final_weights.own_runs import damaged_own
from p2pnode.node.runtime.task_setup import require_trainable, site_task
from p2pnode.node.task_code import is_name_of_script, needs_code, script_folder, starts_script
from p2pnode.protocols.header import NETWORK_BYTES
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.homes.kept_models import damaged_models
from p2pnode.storage.homes.run_changes import require_resumable
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.signer import DurableSigner
from p2pnode.system.access import DENIED, denial
from p2pnode.system.network_name import network_name
from p2pnode.system.user_text import quoted
from p2pnode.testbed.planning.footprint import footprint
from p2pnode.training.devices import resolve_devices

_BASE_BYTES = 300 * 2**20
"""Memory of a node with a small model, mostly torch."""

_DISK_SPARE_BYTES = 100 * 2**20
"""For logs, evidence and the journal."""

_DESCRIPTORS_SPARE = 64
_DESCRIPTORS_PER_MEMBER = 4  # two channels of a link, and of its replacement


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
            self._try("journal", lambda: DurableSigner.check(identity, home.journal, network), lambda _: "intact")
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
        self._check_record()
        self._check_admission(genesis, config)
        dimension = self._check_task(genesis, config)
        if dimension is not None:
            self._check_room(dimension, genesis)
        self._check_descriptors(len(genesis.members))
        if found is not None:
            seen = survey(home, genesis, config, *found, self._patience_s, runs=self._runs)
            known = situation_of(self._home, genesis, config.name)
            if known.run.is_over:
                verdict: Verdict = "good" if known.run is RunState.FINISHED else "note"
                remedy = "see `p2pnode status`" * (verdict == "note")
                self._find("run", verdict, f"it has {known.run}, so the node needs no links", remedy)
            self.findings += judge(genesis, config, seen, known)

    def _check_admission(self, genesis: Genesis, config: NodeConfig) -> None:
        try:
            self.findings += admission.findings(self._home, config, genesis)
        except P2PNodeError as error:
            # The gate reads the files of these two checks, too.
            if not any(one.verdict == "bad" and one.code in ("journal", "run") for one in self.findings):
                self.findings.append(Finding.of("history", "bad", error))

    def _check_task(self, genesis: Genesis, config: NodeConfig) -> int | None:
        """The number of exchanged parameters."""
        model = genesis.training.model
        if starts_script(genesis, config):
            self._try("task", lambda: script_folder(self._home, config), lambda at: f"the script starts in {at or '.'}")
        if model is not None and needs_code(genesis, config):
            code = "p2pnode.fit brings the code, or `p2pnode run --task`"
            if config.script or is_name_of_script(genesis.training.task):
                code = "the script brings the code"
            self._find("task", "note", f"{model.parameters:,} parameters; {code}")
            return model.parameters
        me = next((i for i, member in enumerate(genesis.members) if member.name == config.name), 0)
        try:
            task = self._try(
                "task",
                lambda: require_trainable(genesis, config, site_task(self._home, genesis, config, me=me)),
                lambda one: f"{one.dimension:,} parameters",
            )
        except Exception as error:  # of the user's code, such as a data set
            self._find("task", "bad", describe_error(error), "mend the task's code or its data")
            return None
        if task is None:
            return None
        counts = task.site.counts
        self._find(
            "data", "good", f"{counts.has:,} samples; trains on {counts.trains_on:,}, tests on {counts.tests_on:,}"
        )
        for note in task.site.notes:
            self.findings.append(Finding.of("data", "note", note))
        return task.dimension

    def _try[Known](self, check: str, act: Callable[[], Known], describe: Callable[[Known], str]) -> Known | None:
        """The result of `act`, or None and a finding for its error."""
        try:
            known = act()
        except P2PNodeError as error:
            self.findings.append(Finding.of(check, "bad", error))
            return None
        except OSError as error:
            remedy = denial(Path(str(error.filename))) or "make it readable for this user"
            self._find(check, "bad", f"{error.filename}: {error.strerror}", remedy)
            return None
        self._find(check, "good", describe(known))
        return known

    def _find(self, code: str, verdict: Verdict, text: str, remedy: str = "", about: str = "") -> None:
        self.findings.append(Finding(code, verdict, text, remedy, about))

    def _check_folder(self) -> bool:
        path = self._home.path
        if (remedy := denial(path, private=True)) is not None:
            self._find("home", "bad", f"{path}: {DENIED}", remedy)
            return False
        if not path.is_dir():
            self._find("home", "bad", f"{path}: no such folder", "create it with `p2pnode keygen` or `init`")
            return False
        if self._home.retirement() is not None:
            self._try("home", self._home.require_active, str)
            return False
        try:
            with TemporaryFile(dir=path):
                pass
        except OSError as error:
            self._find(
                "home", "bad", f"{path}: {error.strerror}", "make it writable for this user, and free disk space"
            )
            return False
        holder = self._home.lock_owner_pid()
        self._runs = holder is not None
        self._find("home", "good", f"its node runs as process {holder}" if self._runs else "writable")
        return True

    def _check_record(self) -> None:
        with suppress(ConfigError):  # The node's admission reports a damaged index of runs.
            record = read_record(self._home)
            if record.refusal is not None and (error := record.last_error) is not None:
                self._find("run", "note", f"its last start was refused: {error.text}", error.remedy)
            elif record.failure is not None:
                error, subject = Finding.of("run", "note", record.failure), "it" if record.cause else "its script"
                remedy = error.remedy or "remove the cause, and run it again"
                self._find("run", "note", f"{subject} has failed: {error.text}", remedy)
            elif record.error is not None:
                self._find("run", "note", record.error.text, record.error.remedy)

    def _check_key_file(self) -> None:
        mode = stat.S_IMODE(self._home.key.stat().st_mode)
        if mode & 0o077:
            self._find(
                "key", "bad", f"{self._home.key}: mode {mode:04o}", f"chmod 600 {quoted(self._home.key)}", about="file"
            )
        else:
            self._find("key", "good", "readable only by its owner", about="file")

    def _check_ports(self, config: NodeConfig) -> None:
        if self._runs:
            return
        for what, address in (("listen", config.listen), ("admin", config.admin)):
            try:
                listen(address).close()
            except OSError as error:
                remedy = f"free it, or change `{what}` in {self._home.config}"
                self._find("ports", "bad", f"{what} = {address}: {error.strerror}", remedy)
            else:
                self._find("ports", "good", f"{what} = {address} is free")

    def _check_checkpoint(self, genesis: Genesis) -> None:
        def unusable(path: Path, why: str) -> None:
            self._find("checkpoint", "note", f"{path}: {why}. The node restarts from the first model, then catches up")

        try:
            require_resumable(self._home, genesis)
        except P2PNodeError as error:
            self.findings.append(Finding.of("run", "bad", error))
            return
        runs = Runs(self._home)
        if (run := runs.of(genesis)) is None and any(one.genesis is not None for one in runs.all):
            self._find("run", "good", "a new one; the home keeps its earlier runs")
            return
        files = self._home if run is None else run.files
        checkpoint = load_checkpoint(files.checkpoint, genesis.first_network, unusable)
        if checkpoint is not None:
            self._find("checkpoint", "good", f"of step {checkpoint.step}")
        try:
            self.findings += damaged_models(files)
            self.findings += [Finding.of("models", "note", text) for text in damaged_own(files).values()]
        except ConfigError as error:
            self.findings.append(Finding.of("models", "note", error))

    def _check_room(self, parameters: int, genesis: Genesis) -> None:
        """Checks the disk space for two checkpoints, retained vectors and a closing round, and the memory of a step."""
        n, recipe, steps = len(genesis.members), genesis.resolved_recipe, genesis.training.steps
        model, vector = 4 * parameters, 4 * recipe.slice_length(parameters)
        retained = 1 + recipe.retained_steps
        own, others = retained + 1, retained * (n - 1) if recipe.total else 0
        disk = 4 * model + (own + others) * recipe.slots(steps) * vector + _DISK_SPARE_BYTES
        if recipe.consensus is not None:
            disk = footprint(recipe, n, steps, parameters, model, 2 * model).disk_peak_bytes + _DISK_SPARE_BYTES
        elif genesis.certify:
            disk += (n + 1) * model  # The round logs each member's whole model, and the home keeps the final one.
        memory = 4 * model + 2 * n * vector + _BASE_BYTES
        free = shutil.disk_usage(self._home.path).free
        if free < disk:
            self._find("disk", "bad", f"{_mib(free)} free, {_mib(disk)} needed", "free disk space")
        else:
            self._find("disk", "good", f"{_mib(free)} free")
        pages = "SC_AVPHYS_PAGES" if "SC_AVPHYS_PAGES" in os.sysconf_names else "SC_PHYS_PAGES"  # macOS: all memory
        available = os.sysconf(pages) * os.sysconf("SC_PAGE_SIZE")
        if available < memory and not self._runs:
            text = f"{_mib(available)} free, the node may use {_mib(memory)}"
            self._find("memory", "note", text, "stop other processes")

    def _check_descriptors(self, n: int) -> None:
        allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        needed = _DESCRIPTORS_PER_MEMBER * n + _DESCRIPTORS_SPARE
        if allowed < needed:
            self._find("limits", "bad", f"{allowed} open files allowed, {needed} needed", f"ulimit -n {needed}")


def _describe_genesis(genesis: Genesis) -> str:
    text = f"network {network_name(genesis.network)}, n={len(genesis.members)}, f={genesis.f}, {genesis.recipe.name}"
    return f"{text}; of an earlier release, so its node upgrades an unfinished run" if genesis.is_outdated else text


def _mib(nbytes: int) -> str:
    return f"{nbytes / 2**20:,.0f} MiB"
