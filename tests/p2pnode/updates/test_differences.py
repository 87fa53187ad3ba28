"""Codes decode to the bits that the specification states, and anything else is refused."""

import numpy as np
import pytest

from p2pnode.aggregation.kernels import threads
from p2pnode.arrays.vectors import digest_of
from p2pnode.protocols.header import Slot
from p2pnode.updates.chain import PIECE, Chain
from p2pnode.updates.differences import DifferenceFormat

CODECS = {"int4": 4, "int8": 8}


def by_the_specification(codes, base, bits):
    """Returns the vector of these codes, or None if they are invalid. It shares no code with the node."""
    size = -(-len(base) // 128) * (2 + 16 * bits)
    if len(codes) < size or (len(codes) - size) % 4:
        return None
    blocks, exact = codes[:size].reshape(-1, 2 + 16 * bits), codes[size:].copy().view("<f4")
    scales = (blocks[:, :2].copy().view("<u2").astype(np.uint32) << 16).view(np.float32)
    numbers = np.hstack([blocks[:, 2:] & 15, blocks[:, 2:] >> 4]) if bits == 4 else blocks[:, 2:]
    is_exact = numbers.ravel() == 0
    if np.signbit(scales).any() or not (scales <= 2.0 ** (41 - bits)).all() or not np.isfinite(exact).all():
        return None
    if is_exact.sum() != len(exact) or is_exact[len(base) :].any():
        return None
    vector = base + ((numbers.astype(np.float32) - 2 ** (bits - 1)) * scales).ravel()[: len(base)]
    vector[is_exact[: len(base)]] = exact
    return vector


def sample(codec, length=200, seed=0):
    """Returns a base, a proposal with some exact zeros, and its codes."""
    rng = np.random.default_rng(seed)
    base, update = rng.standard_normal((2, length), np.float32)
    base[3], update[3] = 1e-42, 0
    chain = Chain(codec, length, [slice(0, length)])
    chain.note_proposed(Slot(0), digest_of(base), base)
    proposal, codes = chain.round(Slot(1), (base + update / 10) * (np.arange(length) % 16 != 15))
    return base, proposal, codes.data


def is_read_as_specified(codec, codes, base):
    expected = by_the_specification(codes, base, CODECS[codec])
    form, out = DifferenceFormat(codec, len(base)), np.zeros_like(base)
    assert form.decode(codes, base, bytes(32), out) is None
    # A liar may sign whatever the decoder makes of its bytes.
    found = form.decode(codes, base, digest_of(out if expected is None else expected))
    assert found is None if expected is None else found.tobytes() == expected.tobytes()
    return found is not None


@pytest.mark.parametrize("length", [64, 128, 129, PIECE, PIECE + 1, 9 * PIECE + 200])
@pytest.mark.parametrize("codec", CODECS)
def test_receiver_gets_the_bits_of_the_sender(codec, length):
    base, proposal, codes = sample(codec, length)
    assert by_the_specification(codes, base, CODECS[codec]).tobytes() == proposal.tobytes()
    with threads.flushing(True):
        assert DifferenceFormat(codec, length).decode(codes, base, digest_of(proposal)).tobytes() == proposal.tobytes()


@pytest.mark.parametrize("codec", CODECS)
def test_damaged_codes_are_read_as_specified(codec):
    (base, _, codes), rng, accepted = sample(codec), np.random.default_rng(0), 0
    for _ in range(400):
        damaged = np.resize(codes, len(codes) + rng.choice([0, 0, 0, 4, -4, 1, -90]))
        at = rng.integers(len(damaged) - 1)
        damaged[at : at + 2] = rng.choice([0, 0x0F, 0x7F, 0x80, 0xFF], 2)
        accepted += is_read_as_specified(codec, damaged, base)
    assert 20 < accepted < 380
