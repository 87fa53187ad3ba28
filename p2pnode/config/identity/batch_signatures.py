"""Batch signatures: one Ed25519 signature on several statements, valid for each of them alone.

    batch signature: Ed25519 on DOMAIN ‖ hashes (64 bytes), then the hashes
    hashes: BLAKE3 of each statement (32 bytes each), increasing, `BATCH_MIN` … `BATCH_MAX` of them

To forge it for another statement takes a forged signature or a collision of BLAKE3. The domain separates it from a
signature on one statement, and the order gives each set of statements one encoding. Its signer vouches for all
statements, so a node verifies the signature once for all.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import blake3

from p2pnode.protocols.header import SIGNATURE_BYTES, Signature

DOMAIN = b"p2pnode/joint/v1\0"

BATCH_MIN, BATCH_MAX = 2, 8
"""Statements under one signature. More would make certificates longer, and save little."""

BATCH_MEMBERS_MAX = 256
"""The largest network with batch signatures: in larger ones, a certificate of them exceeds a message."""

HASH_BYTES = 32

LENGTHS = frozenset(
    {SIGNATURE_BYTES} | {SIGNATURE_BYTES + HASH_BYTES * count for count in range(BATCH_MIN, BATCH_MAX + 1)}
)
"""Bytes of a signature of either kind."""


def enabled_for(n: int) -> bool:
    """Whether a network of n members makes and accepts batch signatures."""
    return n <= BATCH_MEMBERS_MAX


def signatures(count: int) -> int:
    """The fewest signatures for `count` statements."""
    return -(-count // BATCH_MAX)


def sign_batch(sign: Callable[[bytes], Signature], statements: Sequence[bytes]) -> dict[bytes, Signature]:
    """A signature for each statement, shared by up to `BATCH_MAX`. A single statement gets an ordinary one."""
    distinct = list(dict.fromkeys(statements))
    signed: dict[bytes, Signature] = {}
    for first in range(0, len(distinct), BATCH_MAX):
        batch = distinct[first : first + BATCH_MAX]
        hashes = b"".join(sorted(map(_hash, batch)))
        signature = sign(batch[0]) if len(batch) < BATCH_MIN else sign(DOMAIN + hashes) + hashes
        signed.update(dict.fromkeys(batch, signature))
    return signed


def batch_hashes(statement: bytes, signature: Signature) -> bytes | None:
    """The hashes in a well-formed batch signature that includes this statement; None for any other."""
    hashes = signature[SIGNATURE_BYTES:]
    each = [hashes[begin : begin + HASH_BYTES] for begin in range(0, len(hashes), HASH_BYTES)]
    increasing = all(one < other for one, other in pairwise(each))
    return hashes if len(signature) in LENGTHS and increasing and _hash(statement) in each else None


def _hash(statement: bytes) -> bytes:
    return blake3.blake3(statement).digest()
