"""Pins the signatures on which libraries of Ed25519 disagree, and which libsodium refuses.

All members must judge a signature alike. If a release of libsodium accepted one of these, a Byzantine member could make
honest ones reject each other's certificates. If a test here fails, exclude that release in `pyproject.toml`.
"""

from itertools import count

import pytest

from p2pnode.config.identity.batch_signatures import DOMAIN, statement_hash
from p2pnode.config.identity.keys import SignatureVerifier, VerificationCache
from tests.edwards import (
    BASE,
    NEUTRAL,
    ORDER,
    SMALL,
    add,
    aliases,
    challenge,
    encode,
    encoded,
    number,
    residue,
    times,
)

SECRET, NONCE = 2**250 + 12345, 2**249 + 6789
KEY, COMMITMENT = encode(times(SECRET, BASE)), times(NONCE, BASE)


class Form:
    """A form says what Ed25519 signs for a statement: the statement itself, or a batch of it and another one."""

    def __init__(self, is_batch):
        self.statement = statement = b"statement"
        self.hashes = b"".join(sorted(map(statement_hash, (statement, b"other")))) if is_batch else b""
        self.message = DOMAIN + self.hashes if is_batch else statement

    def sign(self, commitment, nonce, key=KEY, secret=SECRET):
        return commitment + encoded((nonce + challenge(commitment, key, self.message) * secret) % ORDER)

    def verdicts(self, key, signature):
        """Returns the set of answers of all ways to verify. Each is asked twice, since it may cache its answer."""
        verify = SignatureVerifier([key])
        cache, signed = VerificationCache(verify, 8), (0, self.statement, signature + self.hashes)
        return {answer for _ in range(2) for answer in (verify(*signed), cache.check([signed]), cache(*signed))}


@pytest.fixture(params=[False, True], ids=["single", "batch"])
def form(request):
    return Form(request.param)


def test_signature_that_is_made_in_the_same_way_without_a_flaw_is_accepted(form):
    assert len(set(SMALL)) == 8
    assert {times(8, point) for point in SMALL} == {NEUTRAL}
    assert form.verdicts(KEY, form.sign(encode(COMMITMENT), NONCE)) == {True}


def test_signature_that_satisfies_only_the_cofactored_equation_is_refused(form):
    for small in SMALL[1:]:
        signature = form.sign(encode(add(COMMITMENT, small)), NONCE)
        left = residue(KEY, form.message, signature)
        assert left != NEUTRAL == times(8, left)
        assert form.verdicts(KEY, signature) == {False}


def test_key_with_a_part_of_small_order_is_judged_by_the_strict_equation(form):
    """The cofactored equation holds for all these signatures, and the strict one for about one in eight."""
    key, seen = encode(add(times(SECRET, BASE), SMALL[1])), set()
    for commitment, nonce in ((add(COMMITMENT, times(more, BASE)), NONCE + more) for more in count()):
        is_strict = challenge(encode(commitment), key, form.message) % 8 == 0
        assert form.verdicts(key, form.sign(encode(commitment), nonce, key)) == {is_strict}
        seen.add(is_strict)
        if len(seen) == 2:
            break


def test_s_beyond_the_order_is_refused(form):
    valid = form.sign(encode(COMMITMENT), NONCE)
    for multiple in range(1, 15):
        assert form.verdicts(KEY, valid[:32] + encoded(number(valid[32:]) + multiple * ORDER)) == {False}


def test_r_of_small_order_is_refused_in_every_encoding(form):
    for point in SMALL:
        for commitment in (encode(point), *aliases(point)):
            signature = form.sign(commitment, 0)
            assert residue(KEY, form.message, signature) == point
            assert form.verdicts(KEY, signature) == {False}


def test_key_of_small_order_is_refused_in_every_encoding(form):
    """Anybody can satisfy even the strict equation for such a key, with a challenge that is a multiple of eight."""
    commitments = [encode(times(nonce, BASE)) for nonce in range(1, 80)]
    for key in (one for point in SMALL for one in (encode(point), *aliases(point))):
        nonce = next(1 + at for at, one in enumerate(commitments) if challenge(one, key, form.message) % 8 == 0)
        signature = form.sign(commitments[nonce - 1], nonce, key, secret=0)
        assert residue(key, form.message, signature) == NEUTRAL
        assert form.verdicts(key, signature) == {False}
