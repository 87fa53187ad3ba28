"""A batch signature is one Ed25519 signature on several statements, which is valid for each of them alone.

    batch signature: Ed25519 on DOMAIN ‖ hashes (64 bytes), then the hashes
    hashes: BLAKE3 of each statement (32 bytes each), increasing, `BATCH_MIN` … `BATCH_MAX` of them

A statement is a byte string that a member signs, such as a proposal or an echo. To make a batch signature valid for
another statement, an attacker must forge an Ed25519 signature or find a collision of BLAKE3. The signer vouches for all
statements of the batch, so a node needs to verify the Ed25519 signature only once for all of them.
"""

from collections.abc import Callable, Sequence

import blake3

from p2pnode.protocols.header import BATCH_MAX, SIGNATURE_BYTES, Signature

DOMAIN = b"p2pnode/joint/v1\0"
"""This prefix begins the bytes that a batch signature signs, so that it cannot pass for a signature on one statement.
"""

BATCH_MIN = 2
"""One batch signature covers at least `BATCH_MIN` and at most `BATCH_MAX` statements."""

BATCH_MEMBERS_MAX = 256
"""Only networks of at most this many members use batch signatures. In a larger network, a certificate that consists of
batch signatures would not fit into one message.
"""

HASH_BYTES = 32

LENGTHS = frozenset(
    {SIGNATURE_BYTES} | {SIGNATURE_BYTES + HASH_BYTES * count for count in range(BATCH_MIN, BATCH_MAX + 1)}
)
"""This set holds every valid length of a signature, in bytes: that of an ordinary one, and that of each batch size."""


def enabled_for(n: int) -> bool:
    """Return whether a network of n members is small enough to make and accept batch signatures."""
    return n <= BATCH_MEMBERS_MAX


def signatures(count: int) -> int:
    """Return how many signatures are needed for `count` statements, if each signature covers up to `BATCH_MAX`."""
    return -(-count // BATCH_MAX)


def sign_batch(sign: Callable[[bytes], Signature], statements: Sequence[bytes]) -> dict[bytes, Signature]:
    """Sign the statements in batches of up to `BATCH_MAX`, and return a map from each statement to its signature.

    The statements of one batch share one signature. A statement that is alone in its batch gets an ordinary signature.

    Args:
        sign: the function that makes an ordinary Ed25519 signature on bytes.
    """
    # A repeated statement would repeat its hash, and verifiers accept only strictly increasing hashes.
    distinct = list(dict.fromkeys(statements))
    signed: dict[bytes, Signature] = {}
    for first in range(0, len(distinct), BATCH_MAX):
        batch = distinct[first : first + BATCH_MAX]
        hashes = b"".join(sorted(map(statement_hash, batch)))
        signature = sign(batch[0]) if len(batch) < BATCH_MIN else sign(DOMAIN + hashes) + hashes
        signed.update(dict.fromkeys(batch, signature))
    return signed


def batch_hashes(signature: Signature) -> frozenset[bytes]:
    """Return the statement hashes that a batch signature carries, or none if the signature is malformed.

    The caller must still verify the Ed25519 signature on the hashes.
    """
    each = [signature[begin : begin + HASH_BYTES] for begin in range(SIGNATURE_BYTES, len(signature), HASH_BYTES)]
    # The strict order gives each set of statements exactly one encoding.
    return frozenset(each if len(signature) in LENGTHS and each == sorted(set(each)) else ())


def statement_hash(statement: bytes) -> bytes:
    return blake3.blake3(statement).digest()
