"""Mutual TLS 1.3, pinned: each member trusts exactly the certificates in the genesis."""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home

_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME: the genesis decides which certificates are valid. A machine without a battery
for its clock starts in 1970, before their dates."""


def server_context(home: Home, genesis: Genesis, identity: NodeKey | None = None) -> ssl.SSLContext:
    """A context that accepts members only. Without `identity`, it loads the home's key, which must not be sealed."""
    context = _pinned(ssl.PROTOCOL_TLS_SERVER, home, genesis, identity)
    context.num_tickets = 0  # no session is resumed
    return context


def client_context(home: Home, genesis: Genesis, identity: NodeKey | None = None) -> ssl.SSLContext:
    """As `server_context`. The caller must check which member answered: the context ignores names in certificates."""
    return _pinned(ssl.PROTOCOL_TLS_CLIENT, home, genesis, identity)


def _pinned(side: int, home: Home, genesis: Genesis, identity: NodeKey | None) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME
    with _as_path((identity or NodeKey.load(home.key)).pem()) as key:
        context.load_cert_chain(home.certificate, key)
    context.load_verify_locations(cadata="".join(member.certificate for member in genesis.members))
    return context


@contextmanager
def _as_path(secret: bytes) -> Iterator[str]:
    """A path to a pipe that yields the secret once: ssl loads keys from paths only, and no disk may hold it."""
    read, write = os.pipe()
    try:
        try:
            assert os.write(write, secret) == len(secret)  # a pipe's buffer is larger than a key
        finally:
            os.close(write)
        yield f"/dev/fd/{read}"
    finally:
        os.close(read)
