"""This module names the files in a home, the folder with all files of one node, and locks a home for one process.

A file belongs either to the site or to a run, which is one training from its first genesis to its end. A site's file
stays in place whatever genesis the home has. A run's file moves to the run's own folder when another run begins (see
`p2pnode.storage.homes.runs`).
"""

import errno
import fcntl
import os
import shlex
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.aggregation.registry import find
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt, no_passphrase
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.protocols.header import PeerId
from p2pnode.system.files import exists, make_folder, replace_file, write_all
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, read_text
from p2pnode.system.user_text import quoted

START = "start.safetensors"
"""This is the name of the file with the model's initial weights. It lies beside a genesis that has their digest."""

_LOCK_TRIES, _LOCK_PAUSE_S = 5, 0.02


class _File(property):
    """This property returns the path of one named file in a folder. Its description appears in the reference manual."""

    def __init__(self, name: str, description: str) -> None:
        super().__init__(lambda folder: folder.file(name))
        self.name = name
        self.__doc__ = description

    def __get__(self, folder: Any, owner: type | None = None, /) -> Path:  # type: ignore[override]  # noqa: ANN401
        path: Path = super().__get__(folder, owner)
        return path


class _RunFile(_File):
    """This property returns the path of a file or folder in a home, of which each training run has its own."""

    def __init__(self, name: str, description: str) -> None:
        super().__init__(name, f"{description} Each run has its own.")


@dataclass(frozen=True, slots=True)
class _Folder:
    path: Path

    def file(self, name: str) -> Path:
        return self.path / name


@dataclass(frozen=True, slots=True)
class Home(_Folder):
    """A Home gives the path of each file in one node's folder, and can lock the folder for one process."""

    key = _File("key.pem", "The private key, Ed25519, as PEM or sealed by a passphrase. Only its owner can read it.")
    certificate = _File("cert.pem", "The key's self-signed certificate, as in the genesis.")
    member_card = _File("card.json", "The join card: this node's entry for a genesis, or for a change of its members.")
    genesis = _File("genesis.json", "The genesis, the same for all members.")
    config = _File("node.toml", "The node's own settings.")
    start = _File(START, "The initial weights, if the genesis names them by digest.")
    pretrained = _File(
        "pretrained.safetensors",
        "The initial weights that `--public-weights` left out, for a script that restarts from its own checkpoint.",
    )
    journal = _File(
        "signed.journal",
        "What the node signed, or may have signed. Never delete it, and never restore an older copy.",
    )
    recent = _File(
        "signed.recent",
        "What the running node signed last. Without it, the node is silent for some steps after a crash.",
    )
    votes = _RunFile("votes", "What the node remembers of votes on a change of the network. Keep it with the journal.")
    changes = _RunFile(
        "changes", "Folder of the decisions that changed the network, each with the genesis that it ended."
    )
    approved = _File("approved", "Folder of the changes that the owner approves, for the node to take up.")
    proposals = _RunFile("proposals.json", "The open changes of the network, as the node knows them, JSON.")
    privacy = _File(
        "privacy.json",
        "The noise of each private run and schema, JSON. Keep it with the journal.",
    )
    masked_sums = _File(
        "masked-sums.json", "The members in the sums of each masked run, JSON. Keep it with the journal."
    )
    checkpoint = _RunFile("checkpoint.safetensors", "Model, optimizer and step, from which the node resumes.")
    model = _RunFile("model.safetensors", "The weights by name of a script's or a certified run, for `p2pnode export`.")
    model_certificate = _RunFile("model.safetensors.certificate", "A quorum's signatures on the final model, JSON.")
    model_record = _RunFile(
        "model-record.json", "The hash, round and score of each saved model, and which one the run has ended with."
    )
    kept = _RunFile("kept", "Folder of the best and a few earlier models by name, for `p2pnode export --kept`.")
    sound_state = _RunFile("sound.state", "The model from before its weights began to grow, until the run succeeds.")
    sound_model = _RunFile("sound.safetensors", "The weights by name from before they exploded, if they did.")
    data = _RunFile("data.json", "The data with which the run began, in short, and the common statistics, JSON.")
    split = _RunFile("split.json", "Hashes of the rows that the run trains and tests on, JSON.")
    cohort = _RunFile(
        "cohort.json", "A summary of the site's table, and the members' claims about theirs, JSON, for the report."
    )
    fit = _RunFile("fit.json", "Whether Newton's method has converged, and the study's estimates, JSON.")
    intercept = _RunFile("intercept.json", "The site's own intercept, if a table's model is off here on average, JSON.")
    alone = _RunFile("alone.safetensors", "The model that this site trained alone, for `p2pnode export --kept alone`.")
    tuned = _RunFile("tuned.safetensors", "The joint model after a short training at home, for `--kept tuned`.")
    sample_scores = _RunFile("scores.safetensors", "In a set, the model's score on each of the site's test samples.")
    description = _RunFile("model.json", "The configuration of a Hugging Face model, for `p2pnode export` to a folder.")
    base = _RunFile("base.json", "Where `p2pnode export` finds the frozen weights that the model leaves out.")
    outbox = _RunFile("outbox", "Folder of the node's own latest vectors, which it sends again after a crash.")
    rounds = _RunFile(
        "rounds",
        "Folder of the updates and votes of recent rounds, the final model's signatures, and the previous checkpoint "
        "until the peers confirm the newer one.",
    )
    evidence = _RunFile(
        "evidence",
        "Folder of proofs of equivocation, one for each Byzantine node, and the genesis that verifies it.",
    )
    peer_scores = _RunFile("conduct", "Fault scores and bans of peers. Without it the node starts with none.")
    log = _File("log.jsonl", "The log, a JSON object a line. Older lines are in `log.jsonl.1` to `log.jsonl.4`.")
    output = _File("output.txt", "Output of a testnet's node, with any failure before its log was open.")
    admin = _File("admin", "Address of the running node's admin endpoint.")
    history = _RunFile(
        "history.json", "Statistics of the node's steps, JSON, for `p2pnode report`; written when the node stops."
    )
    last_status = _RunFile("status.json", "The node's last status, JSON, for the views of a stopped run.")
    tally = _RunFile("tally.json", "Who contributed how often, and the node's bytes and seconds, JSON.")
    recent_tally = _RunFile("tally.recent", "The same as of the last step, for a node that was killed.")
    work = _RunFile("work.json", "How many steps the node skipped or discarded, JSON; only if it lost any.")
    result = _RunFile("result.json", "The outcome of a finished run, JSON.")
    final_state = _RunFile("final.json", "How a finished node finds the state for late peers in its checkpoint, JSON.")
    recordings = _RunFile("recordings", "Folder of recorded runs, for `p2pnode replay`; with `record = true`.")
    report = _RunFile("report.html", "The output of `p2pnode report`.")
    run_index = _File("runs.json", "The numbers of the home's runs, and which one is the present run, JSON.")
    runs = _File(
        "runs",
        "A folder for each run, by its number: copies of its genesis, settings and initial weights, and its own files "
        "while another run is the present one.",
    )
    states = _File(
        "states",
        "Folder of the records that say how each run and its script have ended, JSON. A cause may quote an exception.",
    )
    founding = _File(
        "founding",
        "Folder of open invitations or proposals, with their secrets, and the record of the invitation that this home "
        "used.",
    )
    moved = _File("moved", "The file into which `p2pnode move` put this home. With it, the node does not run.")
    pid = _File("pid", "Process id of the running node, which locks the file.")
    script_pid = _File("script.pid", "Process id of the `p2pnode run` whose script is running, which locks the file.")

    def for_script(self) -> Home:
        """Return a view of the home whose lock is that of the command that runs a script. The node takes the other."""
        return RunHome(self.path, {self.pid.name: self.script_pid})

    def state_of(self, genesis: Genesis) -> Path:
        """Return the path of the record of the run that this genesis began or continues."""
        return self.states / f"{genesis.first_network.hex()}.json"

    def ended_genesis(self, network: str) -> Path:
        """Return the path of the genesis with this hexadecimal hash, which a change of the network has ended."""
        return self.changes / f"{network}.genesis"

    def proof(self, member: str) -> Path:
        """Return the path of the proof that this member equivocated."""
        return self.evidence / f"{member}.equivocated.evidence"

    def proof_genesis(self, member: str) -> Path:
        """Return the path of the genesis that this proof needs. The home's own changes with the network."""
        return self.evidence / f"{member}.genesis.json"

    def proof_command(self, member: str) -> str:
        """Return the shell's command that verifies this proof."""
        files = str(self.proof(member)), "--genesis", str(self.proof_genesis(member))
        return shlex.join(["p2pnode", "verify-evidence", *files])

    def new_recording(self) -> Path:
        """Return the path for the node's next recording, which `p2pnode replay` reads, and create the folder for it.

        Recordings are numbered from 0. The file itself is not created.
        """
        make_folder(self.recordings)
        latest = max((int(file.stem) for file in self.recordings.glob("*.jsonl")), default=-1)
        return self.recordings / f"{latest + 1}.jsonl"

    def retirement(self) -> tuple[str, str] | None:
        """Return the random mark and the archive's path that `retire` stored, or None if the home is in use.

        A home is retired, so that no node runs in it, once it has moved into an archive, and while it is being
        unpacked.
        """
        try:
            mark, _, file = os.fsdecode(self.moved.read_bytes()).partition("\n")
        except FileNotFoundError:
            return None
        return mark, file

    def retire(self, mark: str, file: Path) -> None:
        """Mark this home as moved into the archive `file`, so that no node can run in it and sign beside its copy.

        `mark` is a random text that identifies the move. `p2pnode.storage.homes.moving` explains the procedure.
        """
        replace_file(self.moved, lambda fd: write_all(fd, os.fsencode(f"{mark}\n{file.absolute()}")))

    def require_active(self) -> None:
        """Check that a node may run in this home, which is so unless `p2pnode move` has moved the home into an archive.

        Raises:
            ConfigError: the home has moved.
        """
        if (retirement := self.retirement()) is not None:
            file = retirement[1]
            raise ConfigError(
                f"home {self.path}: moved into {file}",
                remedy="run it where you unpacked this file; or, if you did not, unpack it here: `p2pnode unpack "
                f"{quoted(file)} {quoted(self.path)}`",
                code="home.moved",
            )

    @contextmanager
    def lock(self, *, retired: bool = False) -> Iterator[None]:
        """Lock the home for this process during the block, because two processes with one key could equivocate.

        Args:
            retired: whether to accept a home that `p2pnode move` has moved into an archive.

        Raises:
            ConfigError: another process holds the lock, the home has moved, its folder does not exist, or this user
                cannot write to it.
            DiskError: the lock file cannot be written, for example because the disk is full.
        """
        fd = self._lock()
        # The last holder may have deleted the file after this process opened it. A lock on a deleted file excludes
        # nobody.
        while not self._is_pid_file(fd):
            os.close(fd)
            fd = self._lock()
        try:
            if not retired:
                self.require_active()
            with disk_errors(self.pid):
                os.ftruncate(fd, 0)
                os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
            yield
        finally:
            # A file that stays behind does no harm, since only the lock on it counts.
            with suppress(OSError):
                self.pid.unlink()
            os.close(fd)

    def lock_owner_pid(self) -> str | None:
        """Return the id of the process that has locked this home, as text, or None if no process has."""
        try:
            fd = os.open(self.pid, os.O_RDONLY)
        except OSError:
            return None
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return _read_pid(fd)
        finally:
            os.close(fd)
        return None

    def _lock(self) -> int:
        """Open the home's pid file, lock it without waiting, and return its descriptor.

        Raises:
            ConfigError: another process holds the lock, or the folder is missing or not writable.
        """
        try:
            fd = os.open(self.pid, os.O_RDWR | os.O_CREAT, 0o644)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise ConfigError(
                f"home {self.path}: {error.strerror}; make one with `p2pnode init`", code="home.not-found"
            ) from error
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS):
                with disk_errors(self.pid):
                    raise
            raise ConfigError(
                f"home {self.path}: {error.strerror}",
                remedy="let this user write there; a node records what it signs",
                code="home.not-writable",
            ) from error
        try:
            _lock_exclusively(fd)
        except BlockingIOError as error:
            holder = _read_pid(fd)
            os.close(fd)
            raise ConfigError(
                f"home {self.path}: process {holder} runs this node; stop it first", code="home.in-use"
            ) from error
        return fd

    def _is_pid_file(self, fd: int) -> bool:
        """Return whether `fd` still refers to the home's pid file, and not to one that has been deleted since."""
        try:
            return os.path.samestat(os.fstat(fd), self.pid.stat())
        except FileNotFoundError:
            return False


RUN_FILES = tuple(file.name for file in vars(Home).values() if isinstance(file, _RunFile))
"""These are the names of the files and folders in a home of which each training run has its own."""


@dataclass(frozen=True, slots=True)
class RunHome(Home):
    """A RunHome is a view of a home whose paths lead to the files of one particular run. It is meant for reading.

    Args:
        places: the paths of that run's files, by their names. Any other name leads to the top of the home.
    """

    places: Mapping[str, Path]

    def file(self, name: str) -> Path:
        return self.places.get(name, self.path / name)


def _lock_exclusively(fd: int) -> None:
    """Raise BlockingIOError if another process holds the file. A reader of the state shares its lock for a moment."""
    for _ in range(_LOCK_TRIES):
        with suppress(BlockingIOError):
            return fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(_LOCK_PAUSE_S)
    return fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _read_pid(fd: int) -> str:
    return os.pread(fd, 32, 0).decode(errors="replace").strip() or "?"


@dataclass(frozen=True, slots=True)
class NetworkFolder(_Folder):
    """A NetworkFolder gives the paths of the files in a whole network's folder, which also has each member's home."""

    genesis = _File("genesis.json", "The genesis; each home has a copy.")
    summary = _File("summary.json", "The outcome of a testnet, JSON, as `p2pnode testnet --json` prints it.")
    perturbations = _File("perturb.toml", "The faults injected into a testnet, for `--perturb` to repeat them.")
    report = _File("report.html", "The output of `p2pnode report`: one file for a browser.")


def load_member(
    home: Home, genesis: Genesis, name: str, ask: PassphrasePrompt = no_passphrase
) -> tuple[PeerId, NodeKey]:
    """Return the index of the member with this name in the genesis, and its private key, which is read from the home.

    `ask` is called for the passphrase if the key file is encrypted.

    Raises:
        ConfigError: the genesis has no such member, the key cannot be read, or the home's key or certificate differs
            from the member's in the genesis.
    """
    index = member_index(home, genesis, name)
    member = genesis.members[index]
    key = NodeKey.load(home.key, ask)
    if key.public_key.hex() != member.public_key:
        raise ConfigError(
            f"{home.key}: not the key of {name} in {home.genesis}; copy the right one", code="key.not-in-genesis"
        )
    if (
        not exists(home.certificate)
        or read_text(home.certificate, RECORD_FILE_BYTES_MAX, "make it readable") != member.certificate
    ):
        raise ConfigError(
            f"{home.certificate}: not the certificate of {name}; copy it from {home.genesis}",
            code="home.wrong-certificate",
        )
    return index, key


def load_genesis(home: Home, config: NodeConfig | None) -> Genesis:
    """Read and check the genesis of a home.

    If the node's settings `config` name a file with the user's own aggregation rule, that file is loaded first, because
    the genesis may refer to the rule.

    Raises:
        ConfigError: the genesis is missing or invalid, or the rule's file cannot be loaded.
    """
    if config is not None and config.rule is not None:
        find(config.rule)
    return Genesis.load(home.genesis)


def member_index(home: Home, genesis: Genesis, name: str) -> PeerId:
    """Return the position of the member with this name in the genesis. `home` only names the files in an error.

    Raises:
        ConfigError: the genesis has no member of this name.
    """
    for index, member in enumerate(genesis.members):
        if member.name == name:
            return PeerId(index)
    raise ConfigError(
        f"{home.config}: name = {name!r}: no such member in {home.genesis}",
        remedy="correct the name; or let the members admit this node, and wait for that with `p2pnode members join`",
        code="home.not-a-member",
    )
