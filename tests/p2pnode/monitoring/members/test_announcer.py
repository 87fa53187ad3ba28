"""A member that stands out only briefly gets no line in the log."""

from p2pnode.monitoring.members.announcer import SETTLED_AFTER_S, Announcer
from tests.loopback import LogBook
from tests.member_updates import account, book_of, harm, scaled


def test_warning_waits_until_the_account_has_settled_and_comes_again_at_the_end():
    announcer, sound, faulty = (
        Announcer("node0", log := LogBook()),
        account(book_of()),
        account(book_of(scaled(30)), harm=harm()),
    )
    counts = []
    for turn, seen in enumerate([faulty, sound, faulty, faulty, faulty, faulty]):
        announcer.update(seen, turn * SETTLED_AFTER_S)
        counts.append(len(log.events))
    announcer.conclude(faulty)
    during, at_the_end = (one["reason"] for one in log.of("stands out"))
    assert counts == [0, 0, 0, 1, 1, 1]
    assert "stop all nodes" in during
    assert at_the_end.endswith("distrust it, run `p2pnode next propose HOME --kept best --remove node4`")
