from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.transfers.pace import DownloadSpeeds


def test_one_slow_peer_does_not_lengthen_the_usual_transfer():
    speeds = DownloadSpeeds(Committee(4, 1))
    speeds.measured(1, 1000, 100.0)
    assert speeds.transfer_s(500) == 0
    speeds.measured(2, 1000, 1.0)
    speeds.measured(3, 1000, 2.0)
    assert speeds.transfer_s(500) == 1
