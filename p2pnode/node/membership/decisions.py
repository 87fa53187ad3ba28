"""What a home keeps of changes of its networks: the decisions that ended them, and the votes on the present one's end.

A decision proves itself to whoever has the genesis of the network that it ended. So members that were away, or just
join, can take it from any member, and compute the next genesis themselves.
"""

import re
from contextlib import suppress
from pathlib import Path

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, DiskError, JournalCorrupt, JournalMissing, WireError, disk_errors
from p2pnode.legacy.formats import DECISION, VOTES
from p2pnode.network.codec import decode, decode_memory, encode, encode_memory
from p2pnode.protocols import votes
from p2pnode.protocols.change import STOP_KEY, Decision
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.messages import RoundMessage, Vouch
from p2pnode.protocols.votes import verify_decision
from p2pnode.storage.homes.run_changes import continue_run, take_up
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.journal import lost_signatures
from p2pnode.storage.proposals import forget
from p2pnode.storage.signer import DurableSigner
from p2pnode.system.files import exists, make_folder, replace_file, write_all

_REMEMBERED = re.compile(rf"{STOP_KEY}|commit \d+|prepare [1-9]\d*")
"""The slot keys of the votes on a change before which a node stores its memory. A prepare in ballot 0 changes none."""


def successor(genesis: Genesis, decision: Decision) -> Genesis:
    """The genesis that follows by this decision.

    Raises:
        ConfigError: if the members of this network did not decide it.
    """
    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    if not verify_decision(decision, genesis.network, genesis.committee, keys):
        raise ConfigError(
            "a change of the network: its members did not decide it",
            remedy="ask another member for it",
            code="change.not-decided",
        )
    change = ChangeDocument.decode(decision.change.document, "a change of the network")
    return next_genesis(genesis, change, decision.change.step, decided=True)


def require_not_past(genesis: Genesis, offered: Genesis) -> None:
    """Check that decisions may still lead from a genesis to the network of its run that an inviter offers to change.

    Raises:
        ConfigError: if the genesis is a later one.
    """
    follows = genesis.previous is not None and genesis.previous.network == offered.network.hex()
    if follows or genesis.first_step > offered.first_step:
        raise ConfigError(
            "the inviter has missed a change of the network, so the members cannot approve its offer",
            remedy="ask it to run its node, and then to repeat `p2pnode members invite`",
            code="invitation.inviter-missed-change",
        )


def decision_of(data: bytes) -> Decision:
    """Decode a decision.

    Raises:
        WireError: if it is none.
    """
    message = decode(data)
    if not isinstance(message, votes.Decision):
        raise WireError(f"a {type(message).__name__} in place of a decision")
    return message


def enter(home: Home, genesis: Genesis, decision: Decision) -> Genesis:
    """Let the home take part in the network that follows, from its next start on. Returns its genesis.

    A crash leaves it in the old network or in the new one.

    Raises:
        ConfigError: as `successor`.
        DiskError: if the disk fails.
    """
    ended = ChangeDocument.decode(decision.change.document, "a change of the network").network
    for replaced in replaced_networks(home, genesis):
        if replaced.network.hex() == ended:  # The members decided this before they upgraded.
            _keep_ended(home, genesis)
            genesis = replaced
    following = successor(genesis, decision)
    following.recipe.recipe(following.committee)  # It raises if no theorem covers the rule in that network.
    leave(home, genesis, following, decision)
    return following


def leave(home: Home, genesis: Genesis, following: Genesis, decision: Decision | None = None) -> None:
    """Replace the home's genesis by the one that follows it, by this decision or else by an upgrade."""
    take_up(home, genesis)
    _keep_ended(home, genesis)
    if decision is not None:
        replace_file(_path(home, genesis.network), lambda fd: write_all(fd, encode(decision)))
    continue_run(home, genesis, following)
    replace_file(home.genesis, lambda fd: write_all(fd, following.text.encode()))
    with suppress(DiskError):  # an old approval does no harm
        forget(home, [genesis.network])


def _keep_ended(home: Home, genesis: Genesis) -> None:
    make_folder(home.changes)
    replace_file(home.ended_genesis(genesis.network.hex()), lambda fd: write_all(fd, genesis.public.text.encode()))


def replaced_networks(home: Home, genesis: Genesis) -> list[Genesis]:
    """Returns the outdated networks that upgrades have replaced by this one, the latest first, with its routes."""
    if (network := genesis.replaced_network) is None or (before := genesis_in(home.ended_genesis(network))) is None:
        return []
    return [before.model_copy(update={"members": genesis.members}), *replaced_networks(home, before)]


def latest_genesis(home: Home, genesis: Genesis) -> Genesis:
    """The genesis of the last network that the home has entered since this one, which it now has again.

    An owner may put an older one back, from a backup or another member. The node's votes on the present network's end
    would seem lost. A change that the members decided before they upgraded also leads away from an upgraded network.

    Raises:
        DiskError: if the disk fails.
    """
    genesis = next((one for one in replaced_networks(home, genesis) if load_decision(home, one.network)), genesis)
    while (data := load_decision(home, genesis.network)) is not None:
        DECISION.refuse_newer_mark(data, _path(home, genesis.network))
        try:
            genesis = enter(home, genesis, decision_of(data))
        except WireError, ConfigError:  # a damaged file; the peers have the decision, too
            break
    return genesis


def load_decision(home: Home, network: bytes) -> bytes | None:
    """The encoded decision that ended this network, if the home took part in its change."""
    try:
        return _path(home, network).read_bytes()
    except OSError:
        return None


def ended_networks(home: Home) -> list[Genesis]:
    """Returns the genesis of each network that the home has left. Earlier releases kept none."""
    files = sorted(home.changes.glob(home.ended_genesis("*").name))
    return [genesis for path in files if (genesis := genesis_in(path)) is not None]


def save_vouch(home: Home, network: bytes, slot: Slot, state: Digest) -> None:
    """Keep the digest of the state with which the node leaves this network, for the members that lag in it.

    Raises:
        DiskError: if the disk fails.
    """
    make_folder(home.changes)
    replace_file(_vouch_path(home, network), lambda fd: write_all(fd, encode(RoundMessage(slot, Vouch(state, 0)))))


def load_vouch(home: Home, network: bytes) -> bytes | None:
    """What `save_vouch` kept, encoded."""
    try:
        return _vouch_path(home, network).read_bytes()
    except OSError:
        return None


def vouch_of(data: bytes | None) -> tuple[Slot, Digest] | None:
    """The round and the state of an encoded vouch; None if it is none."""
    with suppress(WireError):
        match data and decode(data):
            case RoundMessage(slot, Vouch(state)):
                return slot, state
    return None


def save_memory(home: Home, network: bytes, memory: Memory) -> None:
    """Make durable what the node must remember of the votes in this network.

    Raises:
        DiskError: if the disk fails.
    """
    replace_file(home.votes, lambda fd: write_all(fd, network + encode_memory(memory)))


def load_memory(home: Home, network: bytes, signer: DurableSigner) -> Memory:
    """What the node remembers of the votes in this network, for which this signer signed them.

    Raises:
        JournalError: if the file is lost or damaged: the node might contradict itself.
    """
    with disk_errors(home.votes):
        data = home.votes.read_bytes() if exists(home.votes) else b""
    VOTES.refuse_newer_mark(data, home.votes)
    if not data.startswith(network):
        if not any(map(_REMEMBERED.fullmatch, signer.slot_keys)):
            return Memory()
        raise lost_signatures(JournalMissing, f"{home.votes}: lost, and this node has voted")
    try:
        return decode_memory(data[len(network) :])
    except WireError as error:
        raise lost_signatures(JournalCorrupt, f"{home.votes}: {error}") from error


def _path(home: Home, network: bytes) -> Path:
    return home.changes / network.hex()


def _vouch_path(home: Home, network: bytes) -> Path:
    return _path(home, network).with_suffix(".vouch")
