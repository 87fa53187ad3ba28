"""A home shows how far its node got with either engine, and a restart that lacks anything of it is found."""

import json
from datetime import timedelta

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.site.home import Home
from p2pnode.node.rounds.payloads import OWN_UPDATE, PEER_UPDATE, PIECE, SUMMED, VOTES
from p2pnode.protocols.header import Slot
from p2pnode.storage.checkpoint import Checkpoint, Outbox, save_checkpoint
from p2pnode.storage.round_log import Record, RoundLog, log_files
from p2pnode.testbed.testnet.stored_state import StoredState, blamed, last_proposed_step, lose_unflushed

NETWORK = b"n" * 32
MODEL = np.ones(5, np.float32)
DIGEST = digest_of(MODEL).hex()
RECOVERED = {"event": "rounds recovered", "proposals": 2, "updates": 3, "votes": 1, "sums": 1, "pieces": 1}


@pytest.fixture
def home(tmp_path):
    (tmp_path / "a").mkdir()
    return Home(tmp_path / "a")


def store(home, *records, network=NETWORK):
    """Append records, each a kind and a step, to the round log."""
    log = RoundLog(home.rounds, network)
    for number, (kind, step) in enumerate(records):
        data = np.full(100, number, np.uint8)
        log.add(Record(kind, Slot(step, 1), digest_of(data), data))
    log.flush()


def start(step, model=DIGEST):
    return {"event": "node starts", "step": step, "model": model, "network": NETWORK.hex()}


def losses(stored, *events):
    """With a log of an earlier start, half a line, and then these events."""

    def line(event, seconds):
        return json.dumps(event | {"timestamp": (stored.at + timedelta(seconds=seconds)).isoformat()})

    earlier = [line(RECOVERED, -1), line(start(1, "older"), -1), '{"event": "node st']
    stored.home.log.write_text("\n".join([*earlier, *(line(event, 1) for event in events)]) + "\n")
    return stored.losses()


def test_only_own_complete_proposals_count_as_progress(home):
    assert last_proposed_step(home) == -1
    Outbox(home.outbox, NETWORK).put(Slot(3), MODEL, digest_of(MODEL))
    assert last_proposed_step(home) == 3
    store(home, (OWN_UPDATE, 6), (OWN_UPDATE, 7), (PEER_UPDATE, 8), (VOTES, 8))
    assert last_proposed_step(home) == 7
    store(home, (OWN_UPDATE, 16))
    assert last_proposed_step(home) == 16
    latest = log_files(home.rounds)[-1]
    latest.write_bytes(being_written := latest.read_bytes()[:-1])
    assert last_proposed_step(home) == 7
    assert latest.read_bytes() == being_written


def test_power_cut_tears_the_journal_and_the_round_log_and_keeps_their_records(home):
    store(home, (OWN_UPDATE, 7), (OWN_UPDATE, 8))
    home.journal.write_bytes(b"j" * 60)
    home.recent.touch()
    files = [home.journal, *log_files(home.rounds)]
    before = [file.stat().st_size for file in files]
    lose_unflushed(home, 30)
    assert [file.stat().st_size - size for file, size in zip(files, before, strict=True)] == [30, 0, 30]
    assert not home.recent.exists()
    assert last_proposed_step(home) == 8


def test_restart_without_the_checkpoint_or_the_last_vector_is_found(home):
    assert losses(StoredState.of(home, NETWORK), start(0, "first")) == []
    save_checkpoint(home.checkpoint, NETWORK, Checkpoint(7, {"model": MODEL}))
    assert losses(StoredState.of(home, NETWORK), start(6)) == ["a restarted at step 6, not 7"]
    Outbox(home.outbox, NETWORK).put(Slot(9), MODEL, digest_of(MODEL))
    stored = StoredState.of(home, NETWORK)
    assert losses(stored, start(9)) == losses(stored, start(10), start(20, "of the next network")) == []
    assert losses(stored, start(9, "other")) == ["a restarted with another model than its checkpoint's"]
    assert losses(stored) == ["a logged no start"]
    assert losses(stored, start(8)) == ["a restarted at step 8, not 9"]
    home.log.rename(f"{home.log}.1")  # the log was full just after the start
    assert stored.losses() == ["a restarted at step 8, not 9"]


def test_rounds_restart_at_the_checkpoint_and_need_every_record(home):
    save_checkpoint(home.checkpoint, NETWORK, Checkpoint(7, {"model": MODEL}))
    store(home, (OWN_UPDATE, 7), (PEER_UPDATE, 7), (VOTES, 7), (VOTES, 7), (SUMMED, 7), (PIECE, 7), (OWN_UPDATE, 8))
    store(home, (OWN_UPDATE, 2), network=b"o" * 32)
    stored = StoredState.of(home, NETWORK)
    assert losses(stored, RECOVERED, start(7)) == []
    assert len(losses(stored, start(7))) == 5
    for what in RECOVERED.keys() - {"event"}:
        count = RECOVERED[what]
        assert losses(stored, RECOVERED | {what: count - 1}, start(7)) == [
            f"a restarted with {count - 1} of its {count} stored {what}"
        ]
    assert losses(stored, RECOVERED, start(7), {"event": "votes lost", "step": 8}) == [
        "a restarted without its votes of round 8"
    ]
    behind = {"event": "state fetched", "reason": "the node was too far behind"}
    assert losses(stored, RECOVERED, start(7), behind) == []
    assert losses(stored, RECOVERED, start(7), behind | {"reason": "the node had another state than its peers."}) == [
        "a replayed its rounds to another state than its peers'"
    ]


def test_members_with_a_logged_fault_are_blamed(home):
    home.log.write_text('{"event": "fault", "peer": "b"}\n{"event": "connected", "peer": "c"}\n')
    assert blamed(home) == {"b"}
