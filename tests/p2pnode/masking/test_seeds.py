"""Secrecy: what t colluders see of a round has a second explanation, with other updates."""

import math
from dataclasses import dataclass

import numpy as np
import pytest

from p2pnode.masking import opening, origin, payload
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.masking.seeds import Mask, Stream
from tests import masking
from tests.masking import SECRETS, P, all_seeds, convinced, fetched, integers, masked, plain_c, seeds_of

COALITIONS = [((3, 0, 1), (0,)), ((3, 0, 1), (2,)), ((5, 1, 1), (1,)), ((5, 1, 1), (4,)), ((9, 2, 2), (0, 7))]
LENGTH = 40


class Replayed:
    """A stream of chosen bytes."""

    def __init__(self, data):
        self.data = np.frombuffer(data, np.uint8)

    def fill(self, out):
        out[:], self.data = self.data[: len(out)], self.data[len(out) :]


@dataclass
class Chosen:
    r: list
    rhos: list


def choose_masks(monkeypatch, scheme, chosen):
    """Let each seed in `chosen` expand to that r and ρ. Only the cipher could tell that it does not."""

    class Free(Mask):
        def __init__(self, seed, place, index):
            super().__init__(seed, place, index)
            if (free := chosen.get(seed)) is not None:
                unused = 56 - scheme.mask_bits
                low = b"".join((r % 2**32).to_bytes(4, "little") for r in free.r)
                high = b"".join((r >> 32 << unused).to_bytes(3, "little", signed=True) for r in free.r)  # or overflows
                self.low, self.high = lambda: Replayed(low), lambda: Replayed(high)
                self.rho = lambda part, t: free.rhos[part] if Mask.rho is RHO else Mask.rho(self, part, t)

    for module in (origin, payload, opening):
        monkeypatch.setattr(module, "Mask", Free)


RHO = Mask.rho


def view(scheme, xs, colluders, sums):
    """Every byte that the colluders get or can ask for, and their own secrets, if these sets of origins are opened."""
    payloads = {j: masked(scheme, j, x) for j, x in xs.items()}
    seen = {"payloads": [each.data.tobytes() for each in payloads.values()]}
    seen["echoes"] = [convinced(each) for each in payloads.values()]
    seen["seeds"] = [seeds_of(payloads, member) for member in colluders]
    seen["answers"] = [
        each.unseal(each.seal(all_seeds(each), member, masking.KEYS[member]), member, SECRETS[member])
        for each in payloads.values()
        for member in colluders
    ]
    seen["pieces"] = [
        fetched(scheme, {j: payloads[j] for j in origins}, index).tobytes()
        for origins in sums
        for index in sorted({*scheme.lacked_by(colluders[0]), *scheme.lacked_by(colluders[-1])})
    ]
    return seen, payloads


def other_updates(scheme, xs, one, other):
    """Two honest members swap their votes and half of their entries, and move 3 more units. The sum stays."""
    changed = {j: x.copy() for j, x in xs.items()}
    swapped = slice(0, VOTES + LENGTH // 2)
    changed[one][swapped], changed[other][swapped] = xs[other][swapped], xs[one][swapped]
    for member, moved in ((one, 3), (other, -3)):
        x = changed[member]
        x[scheme.update.stop - 1] += moved
        x[scheme.update.stop :] = 0
        for position in range(scheme.update.stop, scheme.update.stop + 9):
            x[position] = math.isqrt(scheme.radius**2 - int(x[VOTES:].astype(int) @ x[VOTES:]))
    return changed


def explanation(sent, hidden, x, other_x):
    """The r and ρ of the hidden set with which `other_x` gives the payload that was sent for x."""
    scheme, seeds, y = sent.scheme, all_seeds(sent), masking.plain_y(sent)
    masks = {index: masking.plain_mask(sent, seed, index) for index, seed in seeds.items()}
    r = [entry + int(new) - int(old) for entry, new, old in zip(masks[hidden], other_x, x, strict=True)]
    differences = masking.plain_squares(scheme, y, masks) - masking.plain_squares(scheme, y, {**masks, hidden: r})
    rhos, c = [], plain_c(scheme.sets[hidden])
    for part, rest in enumerate(differences):
        rho = masking.plain_rho(sent, seeds[hidden], hidden, part)
        for power in reversed(range(scheme.t)):  # divide by c_A
            quotient = rest[power + scheme.t]
            rest[power : power + scheme.t + 1] -= quotient * c
            rho[power] = (rho[power] + quotient) % P
        assert not rest.any()
        rhos.append(rho)
    return seeds[hidden], Chosen(r, rhos)


def differing(monkeypatch, committee, colluders, second_sum=False):
    """The parts of the colluders' view that tell two sets of honest updates apart."""
    scheme = Scheme(*committee, LENGTH)
    hidden, honest = scheme.sets.index(colluders), sorted(set(range(scheme.n)) - set(colluders))
    xs = {j: integers(scheme, j, bound=30.0) for j in range(scheme.n)}
    others = other_updates(scheme, xs, *honest[:2])
    sums = [list(xs), *([[j for j in xs if j != honest[0]]] if second_sum else [])]
    first, payloads = view(scheme, xs, colluders, sums)

    chosen = dict(explanation(payloads[j], hidden, xs[j], others[j]) for j in honest[:2])
    known = {
        seed for part in (first["answers"], *map(dict.values, first["seeds"])) for s in part for seed in s.values()
    }
    assert known.isdisjoint(chosen)
    assert all(not np.array_equal(xs[j][scheme.update], others[j][scheme.update]) for j in honest[:2])
    choose_masks(monkeypatch, scheme, chosen)
    second, _ = view(scheme, others, colluders, sums)
    assert first["echoes"] == [list(range(scheme.n))] * scheme.n
    return [part for part in first if first[part] != second[part]]


@pytest.mark.long
@pytest.mark.parametrize(("committee", "colluders"), COALITIONS)
def test_other_updates_with_the_same_sum_give_the_same_view(monkeypatch, committee, colluders):
    assert differing(monkeypatch, committee, colluders) == []


def test_view_differs_without_rho(monkeypatch):
    monkeypatch.setattr(Mask, "rho", lambda self, part, t: [0] * t)
    assert differing(monkeypatch, (5, 1, 1), (4,)) == ["payloads"]


@pytest.mark.long
def test_view_differs_with_a_second_sum(monkeypatch):
    assert differing(monkeypatch, (5, 1, 1), (4,), second_sum=True) == ["pieces"]


def reused_words():
    """Words that occur twice in all masks and ρ of two origins in two rounds, although their random bytes are equal.

    The second explanation needs masks that can be chosen one by one.
    """
    scheme, words = Scheme(3, 0, 1, 20_000), []
    for step, member in ((0, 0), (0, 1), (1, 0)):
        place = masking.Place(masking.NETWORK, step, member)
        data = origin.mask(scheme, place, integers(scheme, 0), masking.KEYS[:3], random=bytes)
        for index, seed in all_seeds(payload.Payload.parse(scheme, place, data)).items():
            mask = Mask(seed, place, index)
            words += [np.frombuffer(mask.rho(part, 1)[0].to_bytes(64), np.uint64) for part in (0, 1)]
            for stream in (mask.low(), mask.high()):
                for _ in range(2):
                    stream.fill(out := np.empty(1024, np.uint8))
                    words.append(out.view(np.uint64))
    return sum(map(len, words)) - len(np.unique(np.concatenate(words)))


def test_no_mask_is_used_twice():
    assert reused_words() == 0


@pytest.mark.parametrize(
    "reuse",
    [
        lambda patch: patch.setattr(masking.Place, "__bytes__", lambda place: bytes([place.origin])),
        lambda patch: patch.setattr(masking.Place, "__bytes__", lambda place: bytes([place.round])),
        lambda patch: patch.setattr(Mask, "low", lambda mask: Stream(bytes([mask.index]) * 32)),
        lambda patch: patch.setattr(Mask, "high", Mask.low),
        lambda patch: patch.setattr(Mask, "rho", lambda mask, part, t: RHO(mask, 0, t)),
    ],
    ids=["rounds", "origins", "fixed key", "low and high", "both proofs"],
)
def test_reused_mask_is_noticed(monkeypatch, reuse):
    reuse(monkeypatch)
    assert reused_words() > 0


def test_what_a_member_cannot_unmask_spans_the_whole_range():
    scheme = Scheme(5, 1, 1, 3000)
    sent = masked(scheme, 0, integers(scheme, 0))
    known = [masking.plain_mask(sent, seed, index) for index, seed in sent.own_seeds(1, SECRETS[1]).items()]
    left = np.sum([masking.plain_y(sent), *known], 0)
    shares = [(left >> bit & 1).mean() for bit in range(scheme.mask_bits)]
    assert scheme.mask_bits == 53
    assert 0.46 < min(shares) <= max(shares) < 0.54


def test_seeds_do_not_show_in_text():
    scheme = Scheme(3, 0, 1, 4)
    sent = masked(scheme, 0, integers(scheme, 0))
    seeds = sent.own_seeds(0, SECRETS[0])
    assert (str(seeds), f"{seeds[1]}") == ("{1: <seed>, 2: <seed>}", "<seed>")
    assert "\\x" not in str(vars(Mask(seeds[1], sent.place, 1)))


def test_long_read_of_a_stream_gives_the_bytes_of_short_reads():
    stream = Stream(bytes(32))
    assert np.array_equal(Stream(bytes(32)).read(150_000), np.concatenate([stream.read(50_000) for _ in range(3)]))
