"""Batch signatures are few, and each has one encoding. `test_keys.py` verifies them."""

import blake3
import pytest

from p2pnode.config.identity.batch_signatures import (
    BATCH_MAX,
    DOMAIN,
    HASH_BYTES,
    LENGTHS,
    batch_hashes,
    sign_batch,
    signatures,
)


def sign(statement):
    return blake3.blake3(statement).digest(length=64)


def statements(count):
    return [b"statement %d" % number for number in range(count)]


@pytest.mark.parametrize(
    ("count", "lengths"), [(0, []), (1, [64]), (2, [128]), (8, [320]), (9, [64, 320]), (11, [160, 320])]
)
def test_batches_are_as_few_as_possible(count, lengths):
    signed = sign_batch(sign, statements(count))
    assert list(signed) == statements(count)
    assert sorted(map(len, set(signed.values()))) == lengths
    assert LENGTHS.issuperset(lengths)
    assert signatures(count) == len(lengths)


def test_single_statement_gets_an_ordinary_signature():
    assert sign_batch(sign, [b"one"]) == {b"one": sign(b"one")} == sign_batch(sign, [b"one", b"one"])


def test_set_of_statements_has_one_encoding():
    some = statements(BATCH_MAX)
    signed = sign_batch(sign, some)
    assert sign_batch(sign, some[::-1]) == signed
    assert sign_batch(sign, some + some) == signed
    hashes = b"".join(sorted(blake3.blake3(statement).digest() for statement in some))
    assert signed[some[0]] == sign(DOMAIN + hashes) + hashes


def test_hashes_are_those_of_a_well_formed_batch():
    batch = sign_batch(sign, [b"one", b"two", b"three"])[b"one"]
    hashes = batch[64:]
    assert batch_hashes(batch) == {blake3.blake3(statement).digest() for statement in (b"one", b"two", b"three")}
    first, rest = hashes[:HASH_BYTES], hashes[HASH_BYTES:]
    for changed in (rest + first, first + hashes, first, b"", hashes + b"x", hashes[:-1], hashes * 3):
        assert not batch_hashes(batch[:64] + changed)
