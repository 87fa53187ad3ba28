"""Verifies that an exported model has its whole set: for each member, one certified model that leaves it out.

The genesis of each such run follows from the main run's last one, and its hash is part of every signature. So no file
name and no unsigned statement decides which member a model leaves out, or to which main run it belongs.
"""

from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError
from p2pnode.export import set_files
from p2pnode.export.checked_contributions import checked_contributions
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, Verified, beside, verify_model
from p2pnode.outputs.export import ContributionsJson
from p2pnode.sitedata.wording import listed


@dataclass(frozen=True)
class CheckedSet:
    """A CheckedSet says which models of a set the certificates prove.

    Args:
        folder: the place of the set.
        members: the names of all members of the main run's last network.
        valid: what the certificate proves of the model without each member, as far as that model holds.
        missing: the members without which the set has no model.
        false: the fault of each model that does not belong where it lies.
        records: the record of contributions of each valid model that has one.
    """

    folder: Path
    members: list[str]
    valid: dict[str, Verified]
    missing: list[str]
    false: list[str]
    records: dict[str, ContributionsJson]

    @property
    def complete(self) -> bool:
        """Returns whether the set has a valid model without each member, and no other model."""
        return not (self.missing or self.false)

    def as_json(self) -> dict[str, object]:
        """Returns the result as `verify-model --json` prints it."""
        return {
            "folder": str(self.folder),
            "members": self.members,
            "valid": {
                name: asdict(one) | {"contributions": self.records.get(name)} for name, one in self.valid.items()
            },
            "missing": self.missing,
            "false": self.false,
            "checked": True,
            "complete": self.complete,
        }

    def require_complete(self, or_else: str = "") -> None:
        """Raises `NotCertified` unless the set is complete. The text `or_else` is appended to the remedy."""
        if self.false:
            more = f", and {len(self.false) - 1} more" if self.false[1:] else ""
            raise NotCertified(
                f"the set is false: {self.false[0]}{more}", remedy=set_files.AGAIN + or_else, code="set.false"
            )
        if self.missing:
            raise NotCertified(
                f"the set is incomplete: {self.folder} has no model without {listed(self.missing)}",
                remedy=set_files.AGAIN + or_else,
                code="set.incomplete",
            )


def has_set(model: Path, genesis: Genesis, certificate: Path | None = None) -> bool:
    """Returns whether a set lies beside a verified model, or its genesis states that this main model has one."""
    last = _last_network(model, genesis, certificate)
    return (last.leave_one_out and last.left_out is None) or bool(set_files.models_beside(model))


def checked_set(model: Path, genesis: Genesis, certificate: Path | None = None) -> CheckedSet:
    """Verifies the set beside a model. `verify_model` must have accepted that model with the same arguments.

    Raises:
        NotCertified: if the model itself leaves a site out, so that it cannot be the main model of a set.
    """
    main = _last_network(model, genesis, certificate)
    if main.left_out is not None:
        raise NotCertified(
            f"{model}: it is the model without {main.left_out.member}, but lies in the place of the network's",
            remedy=set_files.AGAIN,
            code="set.false",
        )
    places = {member.name: set_files.model_without(model, member.name) for member in main.members}
    found = set_files.models_beside(model)
    valid, records, false = {}, {}, []
    for name, path in places.items():
        if path in found:
            try:
                valid[name], records[name] = _verified(path, main, name), checked_contributions(path, main)
            except (NotCertified, ConfigError) as error:
                false.append(error.text if error.text.startswith(str(path)) else f"{path}: {error.text}")
    plans = Counter(one.planned_steps for one in valid.values())
    for steps, _ in plans.most_common()[1:]:
        for name in [name for name, one in valid.items() if one.planned_steps == steps]:
            del valid[name]
            usual = plans.most_common()[0][0]
            false.append(f"{places[name]}: it is of a set with {steps} planned steps, and others have {usual}")
    false += [f"{path}: the set has no place for it" for path in found if path not in places.values()]
    missing = [name for name, path in places.items() if path not in found]
    stated = {name: record.as_json() for name, record in records.items() if record is not None and name in valid}
    return CheckedSet(set_files.set_beside(model), list(places), valid, missing, false, stated)


def _last_network(model: Path, genesis: Genesis, certificate: Path | None) -> Genesis:
    return Certificate.load(certificate or beside(model)).signed_in(genesis)


def _verified(path: Path, main: Genesis, name: str) -> Verified:
    """Verifies that this is the model without this member, in the set of the run that ended with the genesis `main`."""
    found = verify_model(path, main)
    if found.left_out is None:
        problem = "it leaves no site out"
    elif found.main_network != main.network.hex():  # The members gave the main run more steps, and it got a new set.
        problem = "it belongs to a later model of the network"
    elif found.left_out != name:
        problem = f"it is the model without {found.left_out}"
    else:
        return found
    raise NotCertified(f"{path}: {problem}", remedy=set_files.AGAIN, code="set.false")
