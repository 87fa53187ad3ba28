"""Records whose data an exported model has: in how many rounds each member counted, and with which weight.

Members sign the model, its number of rounds, and each change of the members. They do not sign who counted, and they
delete the votes of old rounds. So the record is one node's statement. It lies in a file of its own, because the model's
file must be equal at all sites, and each site may have seen other rounds.

A weight is relative to the member's due in a plain mean, and is cut at 1. It therefore shows what the rule removed,
but not the sites' numbers of samples.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal, Self, cast

from pydantic import Field, model_validator

from p2pnode.config.genesis import Digest, Genesis, Name
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import Format
from p2pnode.monitoring.usage_message import RARELY
from p2pnode.node.rounds.certified.certificate import Certificate, record_beside
from p2pnode.node.runtime.lost_steps import WorkRecord
from p2pnode.node.runtime.member_counts import MemberCounts
from p2pnode.node.runtime.spans import SPANS_MAX, Spans
from p2pnode.node.runtime.tally import counts_up_to
from p2pnode.outputs.export import ContributionsJson, RecordedJson
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.sitedata.fit_record import read_fit
from p2pnode.storage.homes.model_record import ending_of
from p2pnode.storage.homes.run_files import network_of
from p2pnode.system.files import following_umask, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import read_json

FORMAT = Format("contributions", 2)

AGAIN = "get this file again from the member that exported the model, or delete it to check the model alone"

_BYTES_MAX = 2**20

_NAMES_MAX = 4 * MEMBERS_MAX
"""The present members and the former ones."""

Count = Annotated[int, Field(ge=0, lt=2**63)]
Span = Annotated[list[Count], Field(min_length=2, max_length=2)]


class MemberPart(Settings):
    """One member's part in a model. `MemberPartJson` describes the fields."""

    counted: Count
    eligible: Count | None
    weight: Annotated[float, Field(ge=0, le=1)] | None


class Contributions(Settings):
    """One node's statement on the rounds that led to a model. `ContributionsJson` describes the fields."""

    network: Digest
    model: Digest | None
    stated_by: Name
    unit: Literal["round", "step"]
    rounds: Count
    seen: Annotated[list[Span], Field(max_length=SPANS_MAX)] | None
    aggregations: Count
    missed: Count
    masked: bool
    by_samples: bool
    members: Annotated[dict[Name, MemberPart], Field(min_length=1, max_length=_NAMES_MAX)]
    left_out: Annotated[Name | None, Field(exclude_if=lambda name: name is None)] = None

    @model_validator(mode="after")
    def _adds_up(self) -> Self:
        end = 0
        for first, last in self.seen or ():
            if not end < first <= last <= self.rounds:
                raise ValueError("the ranges in `seen` overlap, or go beyond the model's rounds")
            end = last
        if self.missed > self.rounds or (self.unit == "round" and self.aggregations > self.rounds):
            raise ValueError("it counts more rounds than the model has")
        if self.unit == "round" and self.seen is not None and self.aggregations != _length(self.seen):
            raise ValueError("`aggregations` is not the number of the rounds in `seen`")
        if self.left_out is not None and (self.left_out not in self.members or self.members[self.left_out].counted):
            raise ValueError(f"{self.left_out} is left out, so it must be a member that never counts")
        for name, part in self.members.items():
            eligible = self.aggregations if part.eligible is None else part.eligible
            if not part.counted <= eligible <= self.aggregations:
                raise ValueError(f"{name} counts in more rounds than the record covers for it")
            if part.weight is not None and (self.masked or not part.counted):
                raise ValueError(f"{name} has a weight that no node can have seen")
        return self

    @classmethod
    def load(cls, path: Path) -> Self:
        """Raises `ConfigError` if the file is missing, damaged, too large, or of a later release."""
        return check(cls, FORMAT.content(read_json(path, _BYTES_MAX, AGAIN, AGAIN), path), path, AGAIN)

    def save(self, path: Path) -> None:
        text = dump_json({"version": FORMAT.version, **self.model_dump()}, indent=2) + "\n"
        replace_file(path, lambda fd: write_all(fd, text.encode()))

    @property
    def covered(self) -> int | None:
        """The number of the model's rounds or steps that the node counted; None if that is unknown."""
        if self.unit == "round":
            return self.aggregations
        return None if self.seen is None else _length(self.seen)

    def as_json(self) -> ContributionsJson:
        """Returns the record as the commands show it, with each member's share and the members that rarely counted."""
        total = self.aggregations
        members = {
            name: part.model_dump() | {"share": part.counted / total if total else None}
            for name, part in self.members.items()
        }
        rarely = [
            name for name, part in self.members.items() if part.counted < RARELY * total and name != self.left_out
        ]
        shown = {"members": members, "covered": self.covered, "rarely_counted": rarely, "signed": False}
        return cast("ContributionsJson", self.model_dump() | shown)


def contributions_in(home: Home, genesis: Genesis, step: int) -> Contributions | None:
    """Returns `contributions_of` the home's model of so many steps, in the name of the home's member.

    Raises:
        ConfigError: if the home's settings or its certificate are damaged.
    """
    digest = None
    if genesis.ends_certified and network_of(home.model_certificate) == genesis.network.hex():
        digest = Certificate.load(home.model_certificate).manifest.digest.hex()
    return contributions_of(home, genesis, NodeConfig.load(home.config).name, step, digest)


def contributions_of(home: Home, genesis: Genesis, name: str, step: int, model: str | None) -> Contributions | None:
    """Returns the record of a home's model, or None if the home has no counts that end with this model's round.

    Args:
        name: the name of the home's member.
        step: the completed steps of the model's file.
        model: as in `ContributionsJson`.
    """
    ending = ending_of(home) if step == genesis.training.steps else None
    if (genesis.keep_best or genesis.rollback) and model is not None and ending is None:
        return None  # Only the run's end names the round that the members chose.
    best = None if ending is None else ending.best_round
    if genesis.training.newton:
        best = read_fit(home, genesis).model.rounds
    rounds = step if best is None else best
    recipe = genesis.resolved_recipe
    counts = counts_up_to(home, genesis, rounds)
    if counts is None:
        return None
    aggregations = counts.aggregations
    if aggregations is None and recipe.consensus is not None and counts.seen is not None:
        aggregations = _length(counts.seen)  # an earlier release counted these rounds
    if aggregations is None:
        return None
    names = dict.fromkeys([*(member.name for member in genesis.members), *counts.eligible, *counts.aggregated])
    values = {
        "network": genesis.network.hex(),
        "model": model,
        "stated_by": name,
        "unit": "step" if recipe.consensus is None else "round",
        "rounds": rounds,
        "seen": None if counts.seen is None else [list(span) for span in counts.seen],
        "aggregations": aggregations,
        "missed": sum(max(0, min(last, rounds) - first + 1) for first, last in _missed(home, genesis)),
        "masked": bool(recipe.collusion),
        "by_samples": genesis.training.average_samples is not None,
        "members": {member: _part(counts, member) for member in names},
        "left_out": genesis.left_out_name,
    }
    try:
        return Contributions.model_validate(values)
    except ValueError:  # damaged counts must not prevent an export
        return None


def export_contributions(record: Contributions | None, model: Path) -> RecordedJson:
    """Write the record beside an exported model, and return the entries for the result of the export."""
    path = record_beside(model)
    if record is None:
        with disk_errors(path):
            path.unlink(missing_ok=True)  # it is of the model that the file held before
        return {"contributions": None}
    with following_umask(path):
        record.save(path)
    return {"contributions": record.as_json(), "contributions_file": str(path)}


def _part(counts: MemberCounts, name: str) -> MemberPart:
    weight = counts.mean_weight(name)
    return MemberPart(
        counted=counts.included.get(name, 0),
        eligible=None if counts.aggregations is None else counts.eligible.get(name, 0),
        weight=None if weight is None else round(min(1.0, weight), 2),
    )


def _missed(home: Home, genesis: Genesis) -> Spans:
    """Returns the rounds that the node is known to have skipped."""
    try:
        return WorkRecord(home.work, genesis.first_network, genesis.first_step).missed or ()
    except ConfigError:
        return ()


def _length(spans: Sequence[Sequence[int]]) -> int:
    return sum(last - first + 1 for first, last in spans)
