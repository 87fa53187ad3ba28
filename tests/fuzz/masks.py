"""The readers of masked updates and of answers with seeds, for `targets.py`."""

from functools import cache

import numpy as np

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import Scheme
from p2pnode.masking.seeds import Sender
from tests.masking import KEYS, SECRETS, all_seeds, integers, masked
from tests.noisy_masking import noisy, noisy_integers

SCHEME, ME = Scheme(3, 0, 1, 4), 2
NOISY = noisy((3, 0, 1), 4)
WORDS = (b"\0" * 32, b"\xff" * 32, b"\0\0\x80", b"\1", b"\2")


@cache
def _sent(scheme=SCHEME):
    return masked(scheme, 0, (noisy_integers if scheme is NOISY else integers)(scheme, 0))


def payloads():
    return [_sent(scheme).data.tobytes() for scheme in (SCHEME, NOISY)]


def of_full_length(data):
    """One length in 64 is completed to a whole payload of each format, so that cut bytes reach the check too."""
    return [(data + whole[len(data) :])[: len(whole)] for whole in payloads()] if len(data) % 64 == 0 else []


def reads_payload(data):
    """Members of both formats read the bytes."""
    return sum(_accepts(_sent(scheme), data) for scheme in (SCHEME, NOISY)) == 1


def _accepts(sent, data):
    """Only others' boxes, and the bit `trained` of format 1, can change without this member noticing."""
    payload = Payload.parse(sent.scheme, sent.place, np.frombuffer(data, np.uint8))
    if payload is None or not payload.check(ME, payload.own_seeds(ME, SECRETS[ME])):
        return False
    start = sent.scheme.layout.proofs.start
    assert data[start:] == sent.data[start:].tobytes()
    assert payload.trained or sent.scheme is SCHEME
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
