"""Checks an exported model's record of contributions against the facts that a quorum of the members has signed.

The record states in how many rounds each member counted, and with which weight. The signatures fix the model, its
number of rounds, the settings, and who was a member in which rounds. A record that contradicts any of these is false. A
record that fits them may still be false, because no member signs its counts and weights.
"""

from collections.abc import Sequence
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.export.contributions import AGAIN, Contributions
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside, record_beside
from p2pnode.system.files import exists


def checked_contributions(model: Path, genesis: Genesis, certificate: Path | None = None) -> Contributions | None:
    """Loads the record of the members' contributions that lies beside a model file, checks it, and returns it.

    It returns None if the model has no such record. It verifies no signatures on the model, so `verify_model` must have
    accepted the model before.

    Args:
        model: the path of the exported model.
        genesis: the genesis that the caller trusts, of the network that signed the model or of an earlier one in its
            run.
        certificate: the path of the model's certificate, or None for the file beside the model.

    Raises:
        ConfigError: if the record is damaged, or a later release wrote it.
        NotCertified: if the record contradicts the certificate or the genesis.
    """
    path = record_beside(model)
    if not exists(path):
        return None
    record, proof = Contributions.load(path), Certificate.load(certificate or beside(model))
    if problem := contradiction(record, proof.manifest.digest.hex(), proof.networks_from(genesis)):
        raise NotCertified(
            f"{path}: the model is valid, but this record of it is not: {problem}",
            remedy=AGAIN,
            code="contributions.contradicts-certificate",
        )
    return record


def contradiction(record: Contributions, digest: str, networks: Sequence[Genesis]) -> str | None:
    """Returns a text that says how a record of contributions contradicts the signed facts, or None if it fits them.

    Args:
        record: one node's statement of how often each member counted in the model.
        digest: the hexadecimal digest of the model that the members signed.
        networks: the genesis of each known network of the run, in their order, up to the one that signed the model.
    """
    last = networks[-1]
    recipe, steps = last.outline, last.training.steps
    members = [member.name for member in last.members]
    if (record.model, record.network) != (digest, last.network.hex()):
        return "it is of another model"
    may_be_earlier = last.keep_best or last.rollback or last.training.newton
    if record.rounds > steps or (record.rounds < steps and not may_be_earlier):
        return f"it states {record.rounds} {record.unit}s, but the members signed {steps}"
    settings = recipe.consensus is not None, bool(recipe.collusion), last.training.average_samples is not None
    if (record.unit == "round", record.masked, record.by_samples) != settings:
        return "it states another recipe or weighting than the genesis has"
    if record.left_out != last.left_out_name:
        return "it does not name the member that the run leaves out" if last.left_out else "the run leaves nobody out"
    if record.stated_by not in members:
        return f"its author {record.stated_by} is no member"
    if omitted := [name for name in members if name not in record.members]:
        return f"it leaves out the member {omitted[0]}"
    return _false_membership(record, networks)


def _false_membership(record: Contributions, networks: Sequence[Genesis]) -> str | None:
    """Returns a text that names a site which the record credits beyond its membership, or None if there is none.

    Such a site was never a member, or has more rounds in the record than it had as a member. The members of the rounds
    before the first of `networks` are unknown, so any site may be credited with those rounds.
    """
    ends = [*(network.first_step for network in networks[1:]), record.rounds]
    unknown = min(networks[0].first_step, record.rounds)
    rounds_as_member: dict[str, int] = {}
    for network, end in zip(networks, ends, strict=True):
        rounds = max(0, min(end, record.rounds) - network.first_step)
        for member in network.members:
            rounds_as_member[member.name] = rounds_as_member.get(member.name, 0) + rounds
    for name, part in record.members.items():
        if name not in rounds_as_member and not unknown:
            return f"{name} was never a member"
        most = unknown + rounds_as_member.get(name, 0)
        if record.unit == "round" and max(part.counted, part.eligible or 0) > most:
            return f"{name} was a member in only {most} rounds"
    return None
