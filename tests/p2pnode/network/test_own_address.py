"""Which addresses a machine is told that it lacks. The tests send no packet."""

from ipaddress import ip_address

import pytest

from p2pnode.network import own_address
from p2pnode.network.own_address import foreign_address


def test_kernel_tells_which_addresses_the_machine_has():
    assert [foreign_address(one, []) for one in (None, "127.0.0.1:7000", "site.invalid:7000")] == [None] * 3
    assert foreign_address("203.0.113.13:7000", []).stated == "203.0.113.13:7000"


@pytest.mark.parametrize(
    ("stated", "peer", "actual", "expected"),
    [
        ("192.168.1.13", "192.168.1.10", "192.168.1.12", ("192.168.1.12:7003", True)),
        ("192.186.1.12", "192.168.1.10", "192.168.1.12", ("192.168.1.12:7003", False)),  # The typing error is public.
        ("192.168.1.13", "192.168.1.10", "172.17.0.2", ("172.17.0.2:7003", False)),  # A container's port is forwarded.
        ("192.168.1.13", "192.168.1.10", None, ("HOST:7003", False)),
        ("[fd00::3]", "[fd00::1]", "fd00::2", ("[fd00::2]:7003", True)),
        ("130.0.0.3", "131.0.0.1", "130.0.0.2", ("130.0.0.2:7003", True)),
        ("130.0.0.3", "131.0.0.1", "192.168.1.12", None),  # This is the usual site behind NAT.
    ],
)
def test_suggestion_is_the_address_towards_the_peers(monkeypatch, stated, peer, actual, expected):
    monkeypatch.setattr(own_address, "_lacks", lambda _: True)
    monkeypatch.setattr(
        own_address, "_source_towards", {ip_address(peer.strip("[]")): actual and ip_address(actual)}.get
    )
    found = foreign_address(f"{stated}:7003", [None, f"{peer}:7000"])
    assert (found and (found.suggestion, found.is_in_own_subnet)) == expected
