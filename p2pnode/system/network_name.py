"""Spells the one name by which people know a network. Files and JSON identify a network by its whole hash."""

import base64

_GROUPS, _GROUP_LETTERS = 5, 5


def network_name(network: bytes | str) -> str:
    """Returns the name of the network with this hash, which may be in hexadecimal.

    The name has 125 bits, because a founder can find two networks with one name in the square root of 2¹²⁵ attempts.
    """
    letters = base64.b32encode(bytes.fromhex(network) if isinstance(network, str) else network).decode().lower()
    return "-".join(letters[i * _GROUP_LETTERS : (i + 1) * _GROUP_LETTERS] for i in range(_GROUPS))


def abridged_name(network: bytes | str) -> str:
    """Returns the beginning of the network's name, for a column of a table."""
    return f"{network_name(network)[: _GROUP_LETTERS + 1]}…"
