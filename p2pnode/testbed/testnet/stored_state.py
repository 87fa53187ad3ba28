"""Reads from a node's home how far the node got and what it must resume with, and damages it as a power cut does.

The engine of steps writes the outbox, the engine of rounds the round log, and both write checkpoints. Each function
here covers all these stores, so the testbed need not know which engine runs. An unused store is just empty.
"""

import os
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Self

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import events_in, read_log
from p2pnode.node.rounds.payloads import OWN_UPDATE, PEER_UPDATE, PIECE, SUMMED, VOTES
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.round_log import Head, log_files, read_heads


def last_proposed_step(home: Home) -> int:
    """The last step in which a node stored a vector or an update to propose; −1 before the first."""
    own = (head.slot.step for head in read_heads(home.rounds) if head.kind == OWN_UPDATE)
    return max(_last_in_outbox(home), next(own, -1))


def _last_in_outbox(home: Home) -> int:
    return max((int(file.name.partition("-")[0]) for file in home.outbox.glob("*.safetensors")), default=-1)


def lose_unflushed(home: Home, size: int) -> None:
    """Lose the signatures that nobody flushed, and end journal and round log in `size` bytes of a torn record.

    Complete records of the round log stay, flushed or not.
    """
    home.recent.unlink(missing_ok=True)
    for path in (home.journal, *log_files(home.rounds)[-1:]):
        with path.open("rb+") as file:
            begun = file.read(size)
            file.seek(0, os.SEEK_END)
            file.write(begun)


@dataclass(frozen=True, slots=True)
class StoredState:
    """What a node had on its disk when it ended.

    Args:
        at: when the home was read.
        step: the node must not restart before it. Rounds restart at the checkpoint, and replay their records.
        model: the digest of the checkpoint's model, in hex; None without a checkpoint.
        records: of the round log.
    """

    home: Home
    at: datetime
    step: int
    model: str | None
    records: tuple[Head, ...]

    @classmethod
    def of(cls, home: Home, network: bytes) -> Self:
        checkpoint = load_checkpoint(home.checkpoint, network)
        step = max(0 if checkpoint is None else checkpoint.step, _last_in_outbox(home))
        model = None if checkpoint is None else digest_of(checkpoint.tensors["model"]).hex()
        return cls(home, datetime.now(UTC), step, model, tuple(read_heads(home.rounds)))

    def losses(self) -> list[str]:
        """A sentence for each thing that the node's next start lacked, by its log."""
        logged = events_in(read_log(self.home.log))
        later = [event for event in logged if datetime.fromisoformat(event["timestamp"]) >= self.at]
        first = {event["event"]: event for event in reversed(later)}
        name, start, recovered = self.home.path.name, first.get("node starts"), first.get("rounds recovered", {})
        if start is None:
            return [f"{name} logged no start"]
        found = []
        if start["step"] < self.step:
            found.append(f"{name} restarted at step {start['step']}, not {self.step}")
        if self.model not in (None, start["model"]):
            found.append(f"{name} restarted with another model than its checkpoint's")
        for what, count in self._counts(start["network"]).items():
            if (has := recovered.get(what, 0)) < count:
                found.append(f"{name} restarted with {has} of its {count} stored {what}")
        if "votes lost" in first:  # its journal shows votes that never reached the round log
            found.append(f"{name} restarted without its votes of round {first['votes lost']['step']}")
        if "another state" in first.get("state fetched", {}).get("reason", ""):
            found.append(f"{name} replayed its rounds to another state than its peers'")
        return found

    def _counts(self, network: str) -> dict[str, int]:
        """As `p2pnode.node.rounds.payloads.counts`, but without the code that a node recovers with."""

        def held(*kinds: int) -> set[Head]:
            return {head for head in self.records if head.network == network and head.kind in kinds}

        return {
            "proposals": len({head.slot for head in held(OWN_UPDATE)}),
            "updates": len({(head.slot, head.digest) for head in held(OWN_UPDATE, PEER_UPDATE)}),
            "votes": len({head.slot for head in held(VOTES)}),
            "sums": len({head.slot for head in held(SUMMED)}),
            "pieces": len(held(PIECE)),
        }


def blamed(home: Home) -> set[str]:
    """The members of which a node has logged a fault. Only an equivocation also leaves a file of evidence."""
    return {event["peer"] for event in events_in(read_log(home.log)) if event["event"] == "fault"}
