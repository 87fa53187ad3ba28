"""Opens the files in which a node keeps what it has signed, sent and learned."""

from dataclasses import dataclass, replace
from pathlib import Path

from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import Log
from p2pnode.node.repetition import has_only_masks, repeated_sum
from p2pnode.node.rounds.learning import COPIED
from p2pnode.node.rounds.payloads import recover
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.startup.unsaved_work import crashed_network
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.storage.checkpoint import Checkpoint, Outbox, Unusable, load_checkpoint
from p2pnode.storage.homes.run_changes import paused_networks
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.round_log import RoundLog
from p2pnode.storage.signer import DurableSigner


@dataclass(frozen=True, slots=True)
class Stores:
    """The open files of a node, and what it has recovered from them. The node closes the signer when it stops.

    Args:
        outbox: the node's latest vectors, in an asynchronous recipe.
        round_log: the updates and votes of recent rounds.
        kept: what that log held when the node started.
        used_steps: for each network, the first step of which the node has sent nothing, and saved nothing to send.
        unusable: reports a damaged file.
        earlier_sums: as for `UpgradeGate`.
    """

    outbox: Outbox
    round_log: RoundLog
    kept: Kept
    signer: DurableSigner
    used_steps: dict[bytes, int]
    unusable: Unusable
    earlier_sums: dict[int, list[str]] | None

    def checkpoint(self, member: AdmittedMember) -> Checkpoint | None:
        """Reads the checkpoint of this network or of one that it continues. Returns None if there is no usable one."""
        mapped = COPIED if member.genesis.resolved_recipe.consensus else ()
        return load_checkpoint(member.home.checkpoint, member.genesis.first_network, self.unusable, mapped)


def open_stores(member: AdmittedMember) -> Stores:
    """Opens the node's files, and recovers what a crash has left in them.

    Raises:
        JournalError: if the record of what was signed is damaged or missing.
        DiskError: if the disk refuses what must be written.
    """
    home, network = member.home, member.genesis.network
    unusable = _UnusableFiles(home, member.log)
    # The vectors that a killed process left are durable before the signer gives up the reservation of their steps.
    outbox = Outbox(home.outbox, network, unusable, 1 + member.genesis.resolved_recipe.retained_steps)
    sums = None
    if has_only_masks(member.genesis):
        from p2pnode.node.rounds.masked.earlier_sums import earlier_sums  # Other networks never load the masks.

        sums = earlier_sums(home, member.genesis)
    replayed = crashed_network(home, member.genesis) if member.genesis.training.privacy else None
    round_log = RoundLog(home.rounds, network, unusable, replayed)
    kept = recover(round_log)
    signer = DurableSigner(member.key, home.journal, network, paused_networks(home))
    kept = replace(kept, unsigned=signer.unsigned_steps.get(network, 0))
    used = _used_steps(signer, outbox, kept, network)
    if sums is not None and (repeated := repeated_sum(Runs(home), member.genesis, used)):
        sums.setdefault(0, repeated)
    return Stores(outbox, round_log, kept, signer, used, unusable, sums)


def _used_steps(signer: DurableSigner, outbox: Outbox, kept: Kept, network: bytes) -> dict[bytes, int]:
    steps = signer.unsigned_steps
    saved = max([outbox.next_step, *(slot.step + 1 for slot in kept.own)])
    return steps | {network: max(steps.get(network, 0), saved)} if saved else steps


class _UnusableFiles:
    """Logs once of each damaged file what the node does without it, and what is lost."""

    def __init__(self, home: Home, log: Log) -> None:
        self._checkpoint = home.checkpoint
        self._rounds = home.rounds
        self._log = log
        self._reported: set[Path] = set()

    def __call__(self, path: Path, why: str) -> None:
        if path in self._reported:
            return
        self._reported.add(path)
        if path == self._checkpoint:
            instead = "go on with the first model, until an exchange brings that of the peers"
            lost = "what this node learned since"
        elif path.parent == self._rounds:
            instead, lost = "fetch it from the peers", "an update or a decision"
        else:
            instead = "compute this vector again, and say nothing in its slot if it comes out otherwise"
            lost = "one vector of this node"
        self._log.warning("file unusable", file=str(path), reason=why, instead=instead, lost=f"{lost}; nothing signed")
