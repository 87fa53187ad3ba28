"""Finds the work that a crashed node has done since its checkpoint, in a network that an upgrade has replaced.

A restart in the same network would recover it from the log of rounds or from the outbox. Without it, the upgraded run
would lose these steps. A private run could not even repeat them, because their budget is spent.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from p2pnode.arrays.vectors import from_wire
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import WireError
from p2pnode.network.codec import decode_kept
from p2pnode.node.membership.decisions import replaced_networks
from p2pnode.node.rounds.payloads import OWN_UPDATE, PEER_UPDATE, VOTES
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Choice
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.storage.checkpoint import Checkpoint, last_vector_in, save_checkpoint
from p2pnode.storage.homes.run_files import step_of
from p2pnode.storage.round_log import read_records
from p2pnode.system.files import make_folder


def logged_votes(home: Home) -> Iterator[tuple[str, int, Votes[Choice]]]:
    """Yields the network, the step and the votes of each training round in the home's log, the earliest first."""
    for network, record in read_records(home.rounds, VOTES):
        with suppress(WireError):
            if record.slot.exchange == TRAINING and isinstance(votes := decode_kept(record.data.tobytes()), Votes):
                yield network, record.slot.step, votes


def unsaved_rounds(home: Home, network: str) -> dict[int, Choice]:
    """Returns the rounds that this network has decided since the home's checkpoint, by step."""
    saved = step_of(home.checkpoint) or 0
    decided = ((step, votes.decision) for one, step, votes in logged_votes(home) if one == network)
    return {step: decision.change for step, decision in decided if decision is not None and step >= saved}


def crashed_network(home: Home, genesis: Genesis) -> str | None:
    """Returns the network with such rounds that this one replaces, by one step of upgrade or by several."""
    networks = (one.network.hex() for one in replaced_networks(home, genesis))
    return next((network for network in networks if unsaved_rounds(home, network)), None)


def unsaved_updates(home: Home, genesis: Genesis, first_step: int) -> Iterator[dict[PeerId, Payload]]:
    """Yields the decided payloads of each of those rounds from this step on, as far as the log has them all."""
    if (network := crashed_network(home, genesis)) is None:
        return
    rounds = unsaved_rounds(home, network)
    records = (record for kind in (PEER_UPDATE, OWN_UPDATE) for _, record in read_records(home.rounds, kind))
    payloads = {record.digest: record.data[PREFIX_BYTES:] for record in records if record.slot.step in rounds}
    for step in count(first_step):
        if step not in rounds or not all(digest in payloads for _, digest in rounds[step].updates):
            return
        yield {origin: payloads[digest] for origin, digest in rounds[step].updates}


def unsaved_model(home: Home) -> Path:
    """Returns the file in which `keep_last_model` leaves the model, until the node has a checkpoint with it."""
    return home.changes / "model.unsaved"


def keep_last_model(home: Home, genesis: Genesis) -> None:
    """Copies the last model that an asynchronous recipe has proposed in this network, unless the checkpoint is as new.

    Raises:
        DiskError: if the disk fails.
    """
    recipe = genesis.outline
    if recipe.consensus is not None or not recipe.exchanges_one_model or recipe.slices > 1:
        return
    if (last := last_vector_in(home.outbox, genesis.network)) is not None:
        step, vector = last
        if step > (step_of(home.checkpoint) or 0):
            make_folder(home.changes)
            model = from_wire(vector)
            save_checkpoint(unsaved_model(home), genesis.first_network, Checkpoint(step, {"model": model}))
