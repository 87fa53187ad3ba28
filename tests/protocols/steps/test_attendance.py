from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.attendance import Attendance
from tests.stepping import protocol_for


def test_member_that_keeps_missing_gets_ever_fewer_trials_until_it_counts():
    progress = protocol_for(1).progress
    attendance, awaited = Attendance(progress), []
    for step in range(200):
        progress.jump(step)
        progress.note_entry(4, Slot(step))
        if attendance.is_awaited(4):
            awaited.append(step)
            attendance.missed(4)
    assert awaited == [first + later for first in (0, 8, 16, 32, 64, 128, 192) for later in range(4)]
    attendance.counted([4])
    assert attendance.is_awaited(4)
