"""Checks an export's record of contributions against what a quorum signed.

The signatures fix the model, its number of rounds, the settings, and who was a member in which rounds. A record that
contradicts any of these is false. One that fits them may still be false, because nobody signs its counts and weights.
"""

from collections.abc import Sequence
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.export.contributions import AGAIN, Contributions
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside, record_beside


def checked_contributions(model: Path, genesis: Genesis, certificate: Path | None = None) -> Contributions | None:
    """Returns the record beside a model that `verify_model` has accepted, or None if there is no record.

    Raises:
        ConfigError: if the record is damaged, or of a later release.
        NotCertified: if it contradicts the certificate or the genesis.
    """
    path = record_beside(model)
    if not path.exists():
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
    """Returns how a record contradicts the signed facts, or None if it does not.

    Args:
        digest: the digest of the signed model.
        networks: the known networks of the run in their order, up to the one that signed the model.
    """
    last = networks[-1]
    recipe, steps = last.resolved_recipe, last.training.steps
    members = [member.name for member in last.members]
    if (record.model, record.network) != (digest, last.network.hex()):
        return "it is of another model"
    if record.rounds > steps or (record.rounds < steps and not last.keep_best):
        return f"it states {record.rounds} {record.unit}s, but the members signed {steps}"
    settings = recipe.consensus is not None, bool(recipe.collusion), last.training.average_samples is not None
    if (record.unit == "round", record.masked, record.by_samples) != settings:
        return "it states another recipe or weighting than the genesis has"
    if record.stated_by not in members:
        return f"its author {record.stated_by} is no member"
    if omitted := [name for name in members if name not in record.members]:
        return f"it leaves out the member {omitted[0]}"
    return _false_membership(record, networks)


def _false_membership(record: Contributions, networks: Sequence[Genesis]) -> str | None:
    """Anyone may have been a member in the rounds before the first known network."""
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
