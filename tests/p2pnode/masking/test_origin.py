from itertools import chain

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import rounded, with_noise
from p2pnode.masking.scheme import Place, Scheme
from tests import masking
from tests.masking import COMMITTEES, KEYS, NETWORK, all_seeds, convinced, integers, masked
from tests.noisy_masking import noisy, opened_under, plain_coin, plain_parts, plain_sum, tossed


@pytest.mark.long
@pytest.mark.parametrize(("committee", "length"), [*((each, 150) for each in COMMITTEES), ((3, 0, 1), 17_000)])
def test_payload_equals_the_plain_reference(committee, length):
    scheme = Scheme(*committee, length)
    x = integers(scheme, 1)
    payload = masked(scheme, 1, x)
    seeds = all_seeds(payload)

    masks = [masking.plain_mask(payload, seeds[index], index) for index in range(len(scheme.sets))]
    assert [sum(column) for column in zip(masking.plain_y(payload), *masks, strict=True)] == x.tolist()
    vote, rest = masking.plain_proofs(payload)
    assert (vote[-1], rest[-1]) == (1, scheme.radius**2)
    assert masking.numbers(payload.data[scheme.layout.proofs].tobytes(), 32) == vote[:-1] + rest[:-1]
    commitments = [masking.derived("commitment", seeds[index], payload.place, index) for index in sorted(seeds)]
    assert payload.data[scheme.layout.commitments].tobytes() == b"".join(commitments)


@pytest.mark.long
@pytest.mark.parametrize("committee", [*COMMITTEES, (7, 2, 1), (10, 0, 4), (23, 7, 2)])
def test_honest_payload_convinces_every_member(committee):
    scheme = Scheme(*committee, 30)
    assert convinced(masked(scheme, 0, integers(scheme, 0))) == list(range(scheme.n))


def test_vector_of_the_specification():
    scheme = Scheme(3, 0, 1, 4)
    x = rounded(scheme, np.array([1, -2, 0, 2], np.float32), 4.0, random=bytes)
    payload = mask(scheme, Place(NETWORK, 7, 1), x, KEYS[:3], random=bytes)
    assert digest_of(payload).hex() == "2cab400a65c37aaea0d3b05f748893e841c353d43f433b0e0016f0d955d4be40"


def test_true_proof_does_not_depend_on_its_points():
    scheme = Scheme(5, 1, 1, 30)
    x = integers(scheme, 0)
    assert np.array_equal(masked(scheme, 0, x).data, masked(scheme, 0, x, convinces=(4, 2)).data)


def test_each_call_draws_fresh_masks():
    scheme, place = Scheme(3, 0, 1, 30), Place(NETWORK, 0, 0)
    x = integers(scheme, 0)
    one, other = (all_seeds(Payload.parse(scheme, place, mask(scheme, place, x, KEYS[:3]))) for _ in range(2))
    assert len({*one.values(), *other.values()}) == 6


def test_member_with_an_unusable_key_stops_no_origin():
    scheme, place = Scheme(5, 1, 1, 30), Place(NETWORK, 0, 0)
    data = mask(scheme, place, integers(scheme, 0), [*KEYS[:4], bytes(32)])
    assert convinced(Payload.parse(scheme, place, data)) == [0, 1, 2, 3]


def test_vector_of_the_specification_of_shared_noise():
    scheme = noisy((3, 0, 1), 4)
    x = with_noise(scheme, np.array([1, -2, 0, 5], np.float32), np.array([1000, -2000, 3, 0], np.int32))
    places = [Place(NETWORK, 7, origin) for origin in range(3)]
    sent = {at.origin: Payload(scheme, at, mask(scheme, at, x, KEYS[:3], random=bytes)) for at in places}
    assert (scheme.shares.radii, x[:4].tolist()) == ((2050, 8725), [373, -747, 0, 1869])
    assert list(chain(*plain_parts(sent[1]))) == x.tolist()
    coin = tossed(sent)
    total = opened_under(coin, scheme, sent).integers.tolist()
    assert (coin, total) == (plain_coin(scheme, sent), plain_sum(scheme, sent))
    assert digest_of(sent[1].data).hex() == "7bd7333d09aee0e2c763801ba5b84657076e7a0ddd4ef666474f9e0861c2bf57"
    assert coin.hex() == "337f0480244ad7dc53c7d9cdff35eb60b05a95ddd35d21f2301c4c5c8113186b"
    assert total == [122, -238, -997, 6607]
