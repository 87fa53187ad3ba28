"""Reads the records of a journal of format 1, which named no network. It is part of the trusted core."""

import re
from itertools import takewhile

_NETWORK = b"\x04"
"""The record with this tag assigns the following ones to a network, whose hash it holds."""

_NETWORK_OF_STATEMENT = re.compile(b"p2pnode/(?:proposal|echo)/v1\0(.{32})", re.DOTALL)


def with_networks(records: list[bytes], network: bytes) -> list[bytes]:
    """Returns a journal's records in today's form, in which each follows one that names its network.

    The records of format 1 applied to every network. In the result they apply to each network that their statements
    name, whatever genesis the home has by now. If no statement names one, they apply to `network`.
    """
    unnamed = list(takewhile(lambda record: not record.startswith(_NETWORK), records))
    networks = {found[1] for record in unnamed if (found := _NETWORK_OF_STATEMENT.search(record))} or {network}
    return [record for one in sorted(networks) for record in (_NETWORK + one, *unnamed)] + records[len(unnamed) :]
