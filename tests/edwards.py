"""The curve of Ed25519 in plain integers, by the definitions of RFC 8032, to make signatures that no library makes."""

from hashlib import sha512

PRIME = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
"""This is the order of the base point. The whole curve has eight times as many points."""

_D = -121665 * pow(121666, -1, PRIME) % PRIME

Point = tuple[int, int]

NEUTRAL = (0, 1)


def add(one: Point, other: Point) -> Point:
    (a, b), (c, d) = one, other
    cross = _D * a * b * c * d % PRIME
    inverse = pow(1 - cross * cross, -1, PRIME)
    return (a * d + b * c) * (1 - cross) * inverse % PRIME, (b * d + a * c) * (1 + cross) * inverse % PRIME


def times(factor: int, point: Point) -> Point:
    total = NEUTRAL
    for bit in f"{factor:b}":
        total = add(total, total)
        if bit == "1":
            total = add(total, point)
    return total


def number(data: bytes) -> int:
    return int.from_bytes(data, "little")


def encoded(value: int) -> bytes:
    return value.to_bytes(32, "little")


def encode(point: Point) -> bytes:
    return encoded(point[1] | point[0] % 2 << 255)


def decode(data: bytes) -> Point:
    """Decodes a point leniently: y may exceed the prime, and x = 0 may have a sign."""
    sign, y = divmod(number(data), 2**255)
    square = (y * y - 1) * pow(_D * y * y + 1, -1, PRIME) % PRIME
    root = pow(square, (PRIME + 3) // 8, PRIME)
    x = root if root * root % PRIME == square else root * pow(2, (PRIME - 1) // 4, PRIME) % PRIME
    assert x * x % PRIME == square
    return (x if x % 2 == sign else -x % PRIME), y % PRIME


BASE = decode(encoded(4 * pow(5, -1, PRIME) % PRIME))

SMALL = [times(factor, generator) for generator in [times(ORDER, decode(encoded(3)))] for factor in range(8)]
"""These are the eight points whose order divides 8. The neutral one comes first."""


def aliases(point: Point) -> list[bytes]:
    """Returns all encodings of a point but the canonical one."""
    x, y = point
    signs = (x % 2,) if x else (0, 1)
    every = [encoded(value | sign << 255) for value in (y, y + PRIME) if value < 2**255 for sign in signs]
    return [one for one in every if one != encode(point)]


def challenge(commitment: bytes, key: bytes, message: bytes) -> int:
    return number(sha512(commitment + key + message).digest()) % ORDER


def residue(key: bytes, message: bytes, signature: bytes) -> Point:
    """Returns R + k·A − S·B. The strict equation wants the neutral point, and the cofactored one any of `SMALL`."""
    x, y = times(number(signature[32:]), BASE)
    claimed = add(decode(signature[:32]), times(challenge(signature[:32], key, message), decode(key)))
    return add(claimed, (-x % PRIME, y))
