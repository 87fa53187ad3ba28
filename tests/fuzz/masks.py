"""The readers of masked updates and of answers with seeds, for `targets.py`."""

from functools import cache

import numpy as np

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import Scheme
from p2pnode.masking.seeds import Sender
from tests.masking import KEYS, SECRETS, all_seeds, integers, masked

SCHEME, ME = Scheme(3, 0, 1, 4), 2
WORDS = (b"\0" * 32, b"\xff" * 32, b"\0\0\x80", b"\1")


@cache
def _sent():
    return masked(SCHEME, 0, integers(SCHEME, 0))


def payloads():
    return [_sent().data.tobytes()]


def of_full_length(data):
    """One length in 64 is completed to a whole payload, so that cut bytes reach the check too."""
    whole = payloads()[0]
    return [(data + whole[len(data) :])[: len(whole)]] if len(data) % 64 == 0 else []


def reads_payload(data):
    """Only the bit `trained` and others' boxes can change without this member noticing."""
    payload = Payload.parse(SCHEME, _sent().place, np.frombuffer(data, np.uint8))
    if payload is None or not payload.check(ME, payload.own_seeds(ME, SECRETS[ME])):
        return False
    assert data[SCHEME.layout.proofs.start :] == payloads()[0][SCHEME.layout.proofs.start :]
    return True


def answers():
    return [_sent().seal(all_seeds(_sent()), ME, KEYS[ME], bytes)]


def boxed(data):
    """As a member sends it that boxes any bytes."""
    sender = Sender(bytes(32), _sent().place)
    return [sender.public_key + sender.box("answer", data, ME, KEYS[ME])]


def reads_answer(data):
    seeds = _sent().unseal(data, ME, SECRETS[ME])
    assert seeds.items() <= _sent().own_seeds(ME, SECRETS[ME]).items()
    return bool(seeds)
