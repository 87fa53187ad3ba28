import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.masking.payload import Payload
from p2pnode.masking.proof import PRIME
from p2pnode.masking.scheme import Layout, Scheme
from tests.masking import COMMITTEES, KEYS, SECRETS, all_seeds, convinced, integers, masked
from tests.noisy_masking import noisy, noisy_integers

SCHEME = Scheme(5, 1, 1, 30)


@pytest.fixture(scope="module")
def sent():
    return masked(SCHEME, 2, integers(SCHEME, 2))


def changed(sent, start, content):
    data = sent.data.copy()
    data[start : start + len(content)] = np.frombuffer(content, np.uint8)
    return Payload.parse(SCHEME, sent.place, data)


def test_malformed_bytes_are_rejected(sent):
    assert Payload.parse(SCHEME, sent.place, sent.data[:-1]) is None
    assert Payload.parse(SCHEME, sent.place, sent.data[:0]) is None
    assert changed(sent, 0, b"\2") is None
    assert changed(sent, 1, b"\2") is None
    assert changed(sent, SCHEME.layout.proofs.stop - 32, PRIME.to_bytes(32, "little")) is None


@pytest.mark.long
@pytest.mark.hypothesis
@given(st.sampled_from(Layout._fields[2:]), st.integers(0, 10**6), st.integers(0, 7))
def test_flipped_bit_is_noticed(sent, name, offset, bit):
    field = getattr(SCHEME.layout, name)
    position = field.start + offset % (field.stop - field.start)
    damaged = changed(sent, position, bytes([sent.data[position] ^ 1 << bit]))
    fooled = [] if damaged is None else convinced(damaged)
    assert len(fooled) == 4 if name == "boxes" else len(fooled) <= 1


def test_one_time_key_of_low_order_fails_the_check(sent):
    assert convinced(changed(sent, SCHEME.layout.sender.start, bytes(32))) == []


@pytest.mark.parametrize("other", [{"origin": 3}, {"round": 8}, {"network": bytes(32)}])
def test_copy_at_another_place_yields_no_seed(sent, other):
    copy = Payload.parse(SCHEME, sent.place._replace(**other), sent.data)
    seeds = sent.own_seeds(0, SECRETS[0])
    assert copy.own_seeds(0, SECRETS[0]) == {}
    assert not copy.check(0, seeds)
    assert copy.unseal(copy.seal(seeds, 1, KEYS[1]), 1, SECRETS[1]) == {}


@pytest.mark.parametrize("committee", COMMITTEES)
def test_member_with_false_seeds_gets_its_own_from_t_plus_1_others(committee):
    scheme = Scheme(*committee, 30)
    cheated = scheme.n - 1
    sent = masked(scheme, 0, integers(scheme, 0), false_seeds_for={cheated})
    assert convinced(sent) == list(range(cheated))
    seeds = sent.own_seeds(cheated, SECRETS[cheated])
    for helper in range(scheme.t + 1):
        assert not sent.check(cheated, seeds)
        answer = sent.seal(sent.own_seeds(helper, SECRETS[helper]), cheated, KEYS[cheated])
        assert len(answer) <= scheme.sealed_bytes_max
        seeds |= sent.unseal(answer, cheated, SECRETS[cheated])
    assert sent.check(cheated, seeds)


def test_answer_holds_only_seeds_that_the_asker_may_know(sent):
    answer = sent.seal(all_seeds(sent), 3, KEYS[3])
    assert len(answer) == 32 + 16 + 4 * 33
    assert sorted(sent.unseal(answer, 3, SECRETS[3])) == [0, 1, 2, 4]
    assert sent.unseal(answer, 3, SECRETS[4]) == sent.unseal(answer, 4, SECRETS[4]) == {}


def test_answer_of_a_wrong_length_gives_no_seeds(sent):
    answer = sent.seal(all_seeds(sent), 3, KEYS[3])
    assert not any(sent.unseal((answer + b"x")[:end], 3, SECRETS[3]) for end in (0, 31, 47, 48, len(answer) + 1))


def test_false_seeds_in_an_answer_are_dropped(sent):
    seeds = all_seeds(sent)
    answer = sent.seal({0: seeds[1], 1: bytes(32), 2: seeds[2], 4: b"short"}, 3, KEYS[3])
    assert sent.unseal(answer, 3, SECRETS[3]) == {2: seeds[2]}


NOISY = noisy((5, 1, 1), 30)


def test_with_shared_noise_a_payload_of_an_origin_that_did_not_train_is_malformed():
    sent = masked(NOISY, 2, noisy_integers(NOISY, 2), trained=False)
    assert sent.data[:2].tolist() == [2, 1]
    for head in ([2, 0], [2, 2], [1, 1]):
        assert Payload.parse(NOISY, sent.place, np.concatenate([np.uint8(head), sent.data[2:]])) is None


def test_with_shared_noise_no_bytes_make_parse_or_check_raise():
    sent, random = masked(NOISY, 2, noisy_integers(NOISY, 2)), np.random.default_rng(0)
    for length in (0, 1, 2, NOISY.nbytes - 1, NOISY.nbytes + 1):
        assert Payload.parse(NOISY, sent.place, np.resize(sent.data, length)) is None
    for field in NOISY.layout:
        for content in (0, 0x80, 0xFF, random.integers(0, 256, field.stop - field.start)):
            data = sent.data.copy()
            data[field] = content
            damaged = Payload.parse(NOISY, sent.place, data)
            assert damaged is None or convinced(damaged) in ([], [0])
