"""The handshake of the wire format's version, by which nodes of different releases link or refuse each other.

Each node announces the versions that it has, in the first headers of its requests and answers. A link uses the highest
one that both ends have. Without a common one there is no link. The headers travel inside mutual TLS, so nobody but the
peer itself can choose a lower version.
"""

import re
from dataclasses import dataclass

from p2pnode.errors import LinkError

_HEADER = re.compile(rb"\r\nP2PNode-Wire: ([0-9]{2})-([0-9]{2})\r\n")


@dataclass(frozen=True, slots=True)
class WireVersions:
    """All wire versions from `oldest` to `newest`, each from 1 to 99."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        return f"{self.oldest}" if self.oldest == self.newest else f"{self.oldest} to {self.newest}"

    @property
    def header(self) -> str:
        """The header that announces them. All have the same length."""
        return f"P2PNode-Wire: {self.oldest:02}-{self.newest:02}\r\n"

    def common(self, theirs: WireVersions) -> int | None:
        """The version of a link to a node that has `theirs`; None without a common one."""
        newest = min(self.newest, theirs.newest)
        return newest if newest >= max(self.oldest, theirs.oldest) else None

    def refusal(self, theirs: WireVersions) -> LinkError:
        """The error for a peer that has `theirs`, and so no version in common with this node."""
        older = "on the peer" if theirs.newest < self.newest else "on this node"
        return LinkError(
            f"the peer has wire version {theirs}, this node {self}, none in common",
            remedy=f"upgrade p2pnode {older}",
            code="link.no-common-version",
        )

    def explain_refusal(self, theirs: WireVersions) -> str:
        """The message of `refusal`, for a log or a diagnosis."""
        return str(self.refusal(theirs))


WIRE_VERSIONS = WireVersions(9, 9)
"""The versions that this release has."""


def announced_versions(head: bytes) -> WireVersions | None:
    """The versions that a request or answer announces; None if it announces none."""
    found = _HEADER.search(head)
    return None if found is None else WireVersions(int(found[1]), int(found[2]))
