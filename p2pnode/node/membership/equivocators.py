"""Finds the members of a run that are proven to equivocate, by the proofs and the decisions that a home holds."""

from collections.abc import Collection, Iterator
from contextlib import suppress

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, WireError
from p2pnode.network.codec import decode_evidence
from p2pnode.node.membership.decisions import decision_of, ended_networks, load_decision, replaced_networks, successor
from p2pnode.outputs.status import ProofJson
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.system.files import exists


def equivocators(run: Home, genesis: Genesis) -> set[str]:
    """Returns the names of this network's members that equivocated in it, or in the network just before it.

    The earlier proof counts, since a liar could otherwise escape by giving its vote to another change. An older one
    does not, so that the members can admit a site again after they have expelled it.

    Args:
        run: the home with the files of this network's run.
    """
    networks = {genesis.network.hex(), None if genesis.previous is None else genesis.previous.network}
    networks |= {one.network.hex() for one in replaced_networks(run, genesis)}  # An upgrade may take several steps.
    names = {member.public_key: member.name for member in genesis.members}
    convictions = _convictions(run, genesis)
    keys = (member.public_key for member, proof in convictions if proof.first.header.network.hex() in networks)
    return {names[key] for key in keys if key in names}


def expelled(run: Home, genesis: Genesis, accused: Collection[Member] = ()) -> list[str]:
    """Returns a name for each key of the proven equivocators that have left the run before this network.

    A new key is no departure.

    Args:
        accused: the members that an open proposal calls proven. They will count as proven if it is decided.
    """
    present = {one for member in genesis.members for one in (member.name, member.public_key)}
    liars = [*(member for member, _ in _convictions(run, genesis)), *_called_proven(run, genesis), *accused]
    return [*{one.public_key: one.name for one in liars if present.isdisjoint((one.name, one.public_key))}.values()]


def stored_proofs(run: Home, genesis: Genesis) -> list[ProofJson]:
    """Returns the valid proofs of this network's run. One against a replaced key no longer accuses its member."""
    names, keys = {one.name for one in genesis.members}, {one.public_key for one in genesis.members}
    return [
        describe_proof(run, member.name, proof, is_expelled=member.public_key not in keys)
        for member, proof in _convictions(run, genesis)
        if exists(run.proof(member.name)) and (member.public_key in keys or member.name not in names)
    ]


def describe_proof(run: Home, accused: str, proof: Equivocation, *, is_expelled: bool = False) -> ProofJson:
    """Returns what a proof shows, where this home keeps it, and how to verify it."""
    slot = proof.first.header.slot
    return {
        "accused": accused,
        "step": slot.step,
        "exchange": slot.exchange,
        "sub_round": slot.sub_round,
        "digests": [signed.header.digest.hex() for signed in (proof.first, proof.second)],
        "file": str(run.proof(accused)),
        "check": run.proof_command(accused),
        "expelled": is_expelled,
    }


def _called_proven(run: Home, genesis: Genesis) -> Iterator[Member]:
    """Yields the members that a decision calls proven. An honest member of its quorum has checked each proof."""
    for ended in ended_networks(run):
        if ended.first_network == genesis.first_network and (data := load_decision(run, ended.network)) is not None:
            with suppress(WireError, ConfigError):
                successor(ended, decision := decision_of(data))  # it checks the quorum
                proven = ChangeDocument.decode(decision.change.document, "a change of the network").proven
                yield from (member for member in ended.members if member.name in proven)


def _convictions(run: Home, genesis: Genesis) -> Iterator[tuple[Member, Equivocation]]:
    """Yields each accused with its proof. A damaged file proves nothing; `FaultLog` reports it."""
    for path in sorted(run.evidence.glob(f"*.{Fault.EQUIVOCATED.value}.evidence")):
        then = genesis_in(run.proof_genesis(path.name.partition(".")[0]))
        if then is None or then.first_network != genesis.first_network:
            continue
        keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in then.members])
        with suppress(OSError, WireError):
            proof = decode_evidence(path.read_bytes())
            if proof.holds(then.network, keys):
                yield then.members[proof.accused], proof
