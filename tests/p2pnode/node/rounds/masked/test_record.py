from random import Random

from p2pnode.node.rounds.masked.record import CoinRecord, Head, heads_in, pack, pieces_in, toss_in


def test_record_comes_back_from_its_bytes():
    random = Random(0)
    for count in (1, 4, 254):
        pieces = tuple(random.randbytes(32) for _ in range(count))
        heads = [Head(origin, random.randbytes(70_000), random.randbytes(origin)) for origin in (0, 3, 254)]
        record = pack(pieces, heads)
        assert (pieces_in(record), list(heads_in(record))) == (pieces, heads)


def test_record_with_a_toss_comes_back_and_one_without_has_none():
    random = Random(0)
    for count in (2, 254):
        pieces, shares = (tuple(random.randbytes(32) for _ in range(count)) for _ in range(2))
        heads, toss = [Head(3, random.randbytes(70), b"sealed")], CoinRecord(shares, bytes(32))
        record = pack(pieces, heads, toss)
        assert (pieces_in(record), list(heads_in(record)), toss_in(record)) == (pieces, heads, toss)
        assert pack(pieces, heads, CoinRecord()).tobytes() == pack(pieces, heads).tobytes()
        assert toss_in(pack(pieces, heads)) == CoinRecord()
