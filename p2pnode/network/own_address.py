"""Finds out whether this machine has the address that its site states.

A line that was pasted on the wrong machine, a typing error and a new DHCP lease all look alike: the machine lacks the
address. So does a machine behind a forwarded port. The result is therefore only told, and never refuses or changes
anything. This module asks the kernel alone: it sends no packet, and looks up no name.
"""

import errno
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import split_address
from p2pnode.findings import Finding
from p2pnode.monitoring.situation.advice import address_command

_Ip = IPv4Address | IPv6Address

_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_USUAL_SUBNET_BITS = {4: 24, 6: 64}
_ANY_PORT = 9


@dataclass(frozen=True, slots=True)
class ForeignAddress:
    """Describes an address that a site states, and that its machine lacks.

    Args:
        stated: This is the site's HOST:PORT.
        actual: The machine reaches its peers from this IP address. It is None if there is no route to any of them.
    """

    stated: str
    actual: _Ip | None

    @property
    def suggestion(self) -> str:
        """Returns the stated port at the machine's own address, or at the word HOST if that is unknown."""
        host = f"[{self.actual}]" if isinstance(self.actual, IPv6Address) else self.actual or "HOST"
        return f"{host}:{split_address(self.stated)[1]}"

    @property
    def is_in_own_subnet(self) -> bool:
        """Returns whether the two addresses are neighbours, which makes a forwarded port unlikely."""
        stated, actual = _ip_of(self.stated), self.actual
        if stated is None or actual is None:
            return False
        return actual in ip_network((stated, _USUAL_SUBNET_BITS[stated.version]), strict=False)

    def note(self, name: str, remedy: str) -> Finding:
        """Returns the note for the owner of the site `name`."""
        has = "does not have that address" if self.actual is None else f"has {self.actual}"
        text = f"{name} is listed at {self.stated}, but this machine {has}. That is right only behind a forwarded port"
        return Finding("address.not-here", "note", text, remedy)

    def note_for_member(self, name: str, home: Path | None) -> Finding:
        """Returns the note for a site whose peers have this address in their genesis already."""
        command = address_command(home, name, self.suggestion)
        return self.note(name, f"if the address is wrong, run {command} at every site, each with its own home")


def foreign_address(address: str | None, peers: Iterable[str | None]) -> ForeignAddress | None:
    """Returns what the machine has in place of this address, as seen towards the addresses of these peers.

    The result is None if the machine has the address, or if the address is a name. It is also None for the usual site
    behind NAT, which has a private address and states a public one, as all its peers do.
    """
    if address is None or (stated := _ip_of(address)) is None or not _lacks(stated):
        return None
    others = [ip for ip in map(_ip_of, filter(None, peers)) if ip is not None and not ip.is_loopback]
    targets: list[_Ip] = [*others, stated]
    sources = (_source_towards(ip) for ip in targets if ip.version == stated.version)
    actual: _Ip | None = next((source for source in sources if source is not None), None)
    is_behind_nat = not (actual and actual.is_global) and all(ip.is_global for ip in targets)
    return None if is_behind_nat else ForeignAddress(address, actual)


def foreign_address_in(genesis: Genesis, name: str) -> ForeignAddress | None:
    """Applies `foreign_address` to the member of this name."""
    addresses = {member.name: member.address for member in genesis.members}
    return foreign_address(addresses.pop(name, None), addresses.values())


def _ip_of(address: str) -> _Ip | None:
    try:
        return ip_address(split_address(address)[0])
    except ValueError:
        return None


def _lacks(ip: _Ip) -> bool:
    try:
        with socket.socket(_FAMILIES[ip.version], socket.SOCK_DGRAM) as probe:
            probe.bind((str(ip), 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _source_towards(ip: _Ip) -> _Ip | None:
    with suppress(OSError), socket.socket(_FAMILIES[ip.version], socket.SOCK_DGRAM) as probe:
        probe.connect((str(ip), _ANY_PORT))  # For a datagram socket, this only chooses the route.
        source = ip_address(probe.getsockname()[0])
        return None if source.is_loopback or source.is_unspecified else source
    return None
