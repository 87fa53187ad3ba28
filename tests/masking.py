"""A round of secure aggregation in one process, and a slow, plain reference that follows the specification."""

import math
import struct
from random import Random

import numpy as np
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from nacl.signing import SigningKey

from p2pnode.masking.opening import Opening, piece
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import Place

COMMITTEES = [(3, 0, 1), (5, 1, 1), (9, 2, 2)]
NETWORK = bytes(range(32))
SECRETS = [bytes([member + 1]) * 32 for member in range(25)]
KEYS = [bytes(SigningKey(secret).verify_key) for secret in SECRETS]
P = 2**255 - 19


def update(scheme, seed):
    """Normal entries; the length differs with the seed."""
    return np.random.default_rng(seed).normal(0, 1 + seed % 5 / 4, scheme.length).astype(np.float32)


def integers(scheme, seed, bound=None):
    bound = 1.5 * math.sqrt(scheme.length) if bound is None else bound
    return rounded(scheme, update(scheme, seed), bound, Random(seed).randbytes)


def masked(scheme, origin, x, step=7, **options):
    place = Place(NETWORK, step, origin)
    data = mask(scheme, place, x, KEYS[: scheme.n], random=Random(origin).randbytes, **options)
    return Payload.parse(scheme, place, data)


def seeds_of(payloads, member):
    return {origin: payload.own_seeds(member, SECRETS[member]) for origin, payload in payloads.items()}


def convinced(payload):
    """The members that would echo."""
    return [j for j in range(payload.scheme.n) if payload.check(j, payload.own_seeds(j, SECRETS[j]))]


def fetched(scheme, payloads, index):
    """A piece, as the last member that can compute it sends it."""
    holder = max(set(range(scheme.n)) - set(scheme.sets[index]))
    return piece(payloads, seeds_of(payloads, holder), index)


def opened(scheme, payloads, member=0):
    opening = Opening(payloads)
    opening.add_own(seeds_of(payloads, member), scheme.held_by(member))
    for index in scheme.lacked_by(member):
        opening.add(index, fetched(scheme, payloads, index))
    return opening.result()


def all_seeds(payload):
    """What t+1 colluders know."""
    return {k: seed for j in range(payload.scheme.t + 1) for k, seed in payload.own_seeds(j, SECRETS[j]).items()}


# The reference: Python's integers, one entry at a time.


def derived(purpose, seed, place, index, length=32):
    material = seed + place.network + struct.pack("<QIB", place.round, place.origin, index)
    return blake3(material, derive_key_context=f"p2pnode/masking/v1/{purpose}").digest(length)


def numbers(data, width, signed=False):
    return [int.from_bytes(data[at : at + width], "little", signed=signed) for at in range(0, len(data), width)]


def joined(low, high, unused_bits=0):
    return [
        (top >> unused_bits) * 2**32 + rest for rest, top in zip(numbers(low, 4), numbers(high, 3, True), strict=True)
    ]


def plain_y(payload):
    data, m = payload.data.tobytes(), payload.scheme.entries
    return joined(data[-7 * m : -3 * m], data[-3 * m :])


def plain_mask(payload, seed, index):
    def stream(purpose, width):
        cipher = Cipher(algorithms.AES(derived(purpose, seed, payload.place, index)), modes.CTR(bytes(16)))
        return cipher.encryptor().update(bytes(width * payload.scheme.entries))

    return joined(stream("low", 4), stream("high", 3), math.comb(payload.scheme.n, payload.scheme.t).bit_length())


def plain_rho(payload, seed, index, part):
    return [
        number % P for number in numbers(derived(f"rho {part}", seed, payload.place, index, 64 * payload.scheme.t), 64)
    ]


def plain_c(members):
    """The coefficients of c_T, lowest first."""
    product = np.array([1], object)
    for k in members:
        product = np.convolve(product, np.array([-k, 1], object))
    return product


def plain_squares(scheme, y, masks):
    """For each part, the coefficients of ⟨v(z), v(z)⟩, lowest first."""
    v = np.zeros((scheme.t + 1, scheme.entries), object)
    v[-1] += np.array(y, object)
    for index, r in masks.items():
        v += np.outer(plain_c(scheme.sets[index]), np.array(r, object))
    squares = np.zeros((2, 2 * scheme.t + 1), object)
    for part, entries in enumerate((v[:, :1024], v[:, 1024:])):
        for i, j in np.ndindex(scheme.t + 1, scheme.t + 1):
            squares[part, i + j] += entries[i] @ entries[j]
    return squares


def plain_proofs(payload):
    """For each part, all 2t+1 coefficients of the true N."""
    scheme, seeds = payload.scheme, all_seeds(payload)
    proofs = plain_squares(scheme, plain_y(payload), {k: plain_mask(payload, seed, k) for k, seed in seeds.items()})
    for part in range(2):
        for index, seed in seeds.items():
            rho = np.array(plain_rho(payload, seed, index, part), object)
            proofs[part, :-1] += np.convolve(plain_c(scheme.sets[index]), rho)
    return (proofs % P).tolist()
