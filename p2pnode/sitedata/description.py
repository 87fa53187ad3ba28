"""What a node tells its peers of data that the schema does not describe, so that a misfit is found before training.

Up to f peers may lie. So a node refuses to train only if more than f differ from it, and else warns.
"""

import json
from collections.abc import Callable, Sequence
from typing import Annotated

import blake3
from pydantic import BaseModel, Field, ValidationError

from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.sitedata.wording import listed

_NAMES_BYTES_MAX = 3500
"""Two lists of names fit into a message."""

_MAGNITUDES_APART = 4


class Names(BaseModel, frozen=True):
    """A list of names: the digest of all, and as many as fit."""

    digest: str
    count: int
    first: tuple[Annotated[str, Field(max_length=60)], ...]

    @classmethod
    def of(cls, names: Sequence[str]) -> Names | None:
        first, room = [], _NAMES_BYTES_MAX
        for name in names:
            if (room := room - len(json.dumps(name[:60])) - 1) < 0:
                break
            first.append(name[:60])
        digest = blake3.blake3(json.dumps(names).encode()).hexdigest(16)
        return cls(digest=digest, count=len(names), first=tuple(first)) if names else None

    def difference(self, theirs: Names) -> str:
        if (len(self.first), len(theirs.first)) == (self.count, theirs.count):
            sides = (("here", self.first, theirs.first), ("there", theirs.first, self.first))
            only = [f"only {at}: {listed(rest)}" for at, one, other in sides if (rest := sorted({*one} - {*other}))]
            if only:
                return "; ".join(only)
        for place, (one, other) in enumerate(zip(self.first, theirs.first, strict=False)):
            if one != other:
                return f"number {place} is {one!r} here and {other!r} there"
        return f"they differ after the first {min(len(self.first), len(theirs.first))}"


class Description(BaseModel, frozen=True):
    """A site's data, as far as known.

    Args:
        magnitude: log₂ of the features' root mean square, rounded.
        shared: a digest of the data, if the task says that all sites have the same.
        epoch: the local steps in an epoch of the data; see `p2pnode.training.optimizers.common_epoch`.
    """

    columns: Names | None = None
    classes: Names | None = None
    magnitude: Annotated[int, Field(ge=-500, le=500)] | None = None
    shared: str | None = None
    epoch: Annotated[int, Field(ge=1, lt=2**63)] | None = None

    @property
    def document(self) -> bytes | None:
        """For the wire; None if there is nothing to tell."""
        return None if self == Description() else self.model_dump_json(exclude_none=True).encode()


class PeerData:
    """Compares the peers' descriptions with this node's. It warns once of each peer."""

    def __init__(self, own: Description, f: int) -> None:
        self.own, self._f = own, f
        self._misfits: set[str] = set()
        self._warned: set[str] = set()
        self._hear_epoch: Callable[[str, int], None] = lambda _peer, _epoch: None

    def share_epoch(self, epoch: int, hear: Callable[[str, int], None]) -> None:
        """Adds this node's epoch to its description, and from now on passes each peer's name and epoch to `hear`."""
        self.own, self._hear_epoch = self.own.model_copy(update={"epoch": epoch}), hear

    def hear(self, peer: str, document: bytes, *, training: bool) -> str | None:
        """A warning, if this peer's data are unlike this node's.

        Args:
            training: whether this node has taken a step. Then it is for the newcomer to refuse.

        Raises:
            ConfigError: if more than f peers have other columns or classes.
        """
        try:
            theirs = Description.model_validate_json(document)
        except ValidationError:
            return None
        if theirs.epoch is not None:
            self._hear_epoch(peer, theirs.epoch)
        misfit = self._misfit(peer, theirs)
        (self._misfits.discard if misfit is None else self._misfits.add)(peer)
        if misfit is not None and len(self._misfits) >= one_honest_quorum(self._f) and not training:
            raise misfit
        if peer in self._warned or not (warning := str(misfit) if misfit else self._doubt(peer, theirs)):
            return None
        self._warned.add(peer)
        return warning

    def _misfit(self, peer: str, theirs: Description) -> ConfigError | None:
        """Return an error if the peer has other columns or classes. The caller raises it or shows it as a warning."""
        own = self.own
        for what, one, other in (("columns", own.columns, theirs.columns), ("classes", own.classes, theirs.classes)):
            if one is not None and other is not None and one.digest != other.digest:
                return ConfigError(
                    f"data: {peer} has other {what} ({one.difference(other)})",
                    remedy=f"use the same {what} in the same order, or create the network with --{what} A,B,…, so "
                    "that nodes match them by name",
                    code="data.peers-differ",
                )
        return None

    def _doubt(self, peer: str, theirs: Description) -> str | None:
        own = self.own
        if own.shared and theirs.shared and own.shared != theirs.shared:
            return (
                f"{peer} has other data, but the task says that all share theirs, so this node trains on a part of "
                "its own only. Remedy: write shared=False"
            )
        if (
            own.magnitude is None
            or theirs.magnitude is None
            or abs(own.magnitude - theirs.magnitude) < _MAGNITUDES_APART
        ):
            return None
        return (
            f"the features of {peer} are about {_size(theirs.magnitude)} in size, and those of this site about "
            f"{_size(own.magnitude)}. Remedy: agree with {peer} on the same units and preprocessing. A site that "
            "differs from all others gets this warning about each of them"
        )


def _size(magnitude: int) -> str:
    """Returns the root mean square that a magnitude stands for, with two significant digits."""
    return f"{float(f'{2.0**magnitude:.2g}'):,g}"
