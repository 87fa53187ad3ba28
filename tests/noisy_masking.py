"""A round with shared noise in one process, and a slow, plain reference that follows its specification."""

import math
import struct

import numpy as np
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.shared_noise import Noise
from p2pnode.masking import coin
from p2pnode.masking.opening import Opening, piece
from p2pnode.masking.rounding import with_noise
from p2pnode.masking.scheme import NoisyScheme
from tests.masking import all_seeds, derived, numbers, seeds_of

NOISE = Noise(multiplier=2.0, reach=4.0, failure=1e-9)


def noisy(committee, length):
    return NoisyScheme(*committee, length, NOISE)


def noisy_integers(scheme, seed):
    random = np.random.default_rng(seed)
    noise = np.rint(random.normal(0, scheme.shares.deviation, scheme.length)).astype(np.int32)
    return with_noise(scheme, random.normal(0, 1, scheme.length).astype(np.float32), noise)


def tossed(payloads):
    seeds = {origin: all_seeds(payload) for origin, payload in payloads.items()}
    shares = [coin.share(payloads, seeds, index) for index in sorted(next(iter(seeds.values())))]
    return coin.toss(shares, [digest_of(payloads[origin].data) for origin in sorted(payloads)])


def opened_under(tossed_coin, scheme, payloads, member=0):
    opening, seeds = Opening(payloads, tossed_coin), {origin: all_seeds(each) for origin, each in payloads.items()}
    opening.add_own(seeds_of(payloads, member), scheme.held_by(member))
    for index in scheme.lacked_by(member):
        opening.add(index, piece(payloads, seeds, index, tossed_coin))
    return opening.result()


# The reference: Python's integers, one entry at a time.


def _hashed(purpose, material, length=32):
    return blake3(material, derive_key_context=f"p2pnode/masking/v1/{purpose}").digest(length)


def _stream(key, length):
    return Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update(bytes(length))


def _place(place):
    return place.network + struct.pack("<QI", place.round, place.origin)


def wide(low, high, unused_bits=0):
    """Entries of 80 bits. Only their top three bytes are shifted."""
    pairs = zip(numbers(low, 4), numbers(high, 6, signed=True), strict=True)
    return [(top >> 24 + unused_bits) * 2**56 + top % 2**24 * 2**32 + rest for rest, top in pairs]


def plain_parts(payload):
    """Both parts of x, from the bytes of a payload and all its seeds."""
    scheme, data = payload.scheme, payload.data.tobytes()
    half = math.ceil((scheme.length + 16) / 128) * 128
    rows = [wide(data[-20 * half : -12 * half], data[-12 * half :])]
    for index, seed in all_seeds(payload).items():
        low, high = (derived(purpose, seed, payload.place, index) for purpose in ("low", "high"))
        rows.append(wide(_stream(low, 8 * half), _stream(high, 12 * half), math.comb(scheme.n, scheme.t).bit_length()))
    x = [sum(column) for column in zip(*rows, strict=True)]
    return x[:half], x[half:]


def plain_coin(scheme, payloads):
    ordered = [(payloads[origin], all_seeds(payloads[origin])) for origin in sorted(payloads)]
    shares = [
        _hashed("coin share", b"".join(seeds[index] + _place(each.place) + bytes([index]) for each, seeds in ordered))
        for index in range(math.comb(scheme.n, scheme.t))
    ]
    return _hashed("coin", b"".join(shares + [blake3(each.data.tobytes()).digest() for each, _ in ordered]))


def plain_turn(tossed_coin, place, vector):
    material, turned = tossed_coin + _place(place), [0] * len(vector)
    signs = int.from_bytes(_stream(_hashed("signs", material), len(vector)), "little")
    rotation = int.from_bytes(_hashed("rotation", material, 16), "little")
    for k, entry in enumerate(vector):
        turned[(k + rotation) % len(vector)] = -entry if signs >> k & 1 else entry
    return turned


def plain_sum(scheme, payloads):
    """W."""
    tossed_coin, terms = plain_coin(scheme, payloads), []
    for payload in payloads.values():
        gradient, noise = (part[: scheme.length] for part in plain_parts(payload))
        terms += [gradient, plain_turn(tossed_coin, payload.place, noise)]
    return [sum(column) for column in zip(*terms, strict=True)]
