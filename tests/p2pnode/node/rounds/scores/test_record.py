"""The record of a long run is bounded and even, and keeps each score that a verdict compares with."""

from itertools import pairwise

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import ROUNDS_MAX, Entry, Record


def test_long_record_covers_the_run_and_keeps_its_extremes_over_restarts():
    def entry(step):
        own = Score({101: 0.1, 303: 0.5}.get(step, 1), 50 if step < 200 else 60, {"accuracy": float(step == 305)})
        a, b = {307: (0.5, 0.5), 309: (0.4, 2), 311: (2, 0.4)}.get(step, (1, 1))
        return Entry(own, {"a": Score(a), "b": Score(b)})

    record, restarted = Record(), Record()
    for step in range(1100):
        for one in (record, restarted):
            one.add(step, entry(step), best=7)
        if step % 300 == 0:
            restarted = Record.load(restarted.dump())
        assert len(record.rounds) <= ROUNDS_MAX
    assert restarted == record
    assert {0, 7, 101, 303, 305, 307, 309, 311, 1099} <= record.rounds.keys()
    assert max(later - step for step, later in pairwise(record.rounds)) == 8


def test_passing_ruin_stays_in_a_long_record():
    record = Record()
    for step in range(900):
        record.add(step, Entry(Score(50.0 if step == 333 else 1 / (1 + step))), None)
    assert 333 in record.rounds
