"""Draws the `deal` of a network with circles, so that no member and no coalition without the site chooses it.

It is a coin toss by commitments. Each member pledges a random share by its hash. The founder then fixes the lot: a
hash of all pledges and of the genesis with all keys. Only then does a site reveal its share, and for one lot only.
The deal is a hash of all shares. A founder that dislikes it can only break off, and every site sees that.
"""

import secrets
from collections.abc import Iterable, Sequence

import blake3

from p2pnode.config.genesis import Digest, Genesis
from p2pnode.config.settings import Settings

UNDRAWN = "0" * 64


class Ticket(Settings):
    """A member's part in one draw.

    Args:
        terms: the digest of the offer.
        share: secret until there is a `lot`.
        lot: the only one for which the share may be revealed.
    """

    terms: Digest
    share: Digest
    lot: Digest | None = None

    @classmethod
    def new(cls, terms: str) -> Ticket:
        return cls(terms=terms, share=secrets.token_hex(32))

    def proves(self, genesis: Genesis, shares: Sequence[str]) -> bool:
        """Whether the deal follows from this share, and from others that were fixed before it was revealed."""
        is_of_lot = self.lot == lot_of(genesis, map(pledge_of, shares))
        return is_of_lot and self.share in shares and genesis.deal == deal_of(shares)


def pledge_of(share: str) -> str:
    return _hash("pledge", [share])


def lot_of(genesis: Genesis, pledges: Iterable[str]) -> str:
    return _hash("lot", [genesis.model_copy(update={"deal": UNDRAWN}).network.hex(), *pledges])


def deal_of(shares: Iterable[str]) -> str:
    return _hash("deal", shares)


def _hash(purpose: str, digests: Iterable[str]) -> str:
    return blake3.blake3("".join(digests).encode(), derive_key_context=f"p2pnode 2026 {purpose} of a draw").hexdigest()
