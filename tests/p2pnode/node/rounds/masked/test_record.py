from random import Random

from p2pnode.node.rounds.masked.record import Head, heads_in, pack, pieces_in


def test_record_comes_back_from_its_bytes():
    random = Random(0)
    for count in (1, 4, 254):
        pieces = tuple(random.randbytes(32) for _ in range(count))
        heads = [Head(origin, random.randbytes(70_000), random.randbytes(origin)) for origin in (0, 3, 254)]
        record = pack(pieces, heads)
        assert (pieces_in(record), list(heads_in(record))) == (pieces, heads)
