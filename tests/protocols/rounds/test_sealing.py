"""Only valid signatures count towards the certificate of the final model."""

import pytest

from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import Seal, seal
from p2pnode.protocols.rounds.sealing import Sealing
from tests.ideal import NETWORK, A, B, party, sign

FINAL = Slot(9, 2)


def seal_of(member, model=A, steps=FINAL.step):
    return Seal(model, sign(member, seal(NETWORK, steps, model).statement))


@pytest.mark.parametrize(
    "false",
    [seal_of(2), seal_of(1, steps=8), Seal(A, seal_of(1, B).signature)],
    ids=["of another member", "of another step", "of another model"],
)
def test_false_signature_is_reported_and_its_sender_no_longer_counts(false):
    me = Sealing(party(), FINAL, None)
    me.sign(A)
    assert me.handle(1, false) == [ReportFault(1, Fault.MALFORMED)]
    for peer in (1, 2, 3):
        assert me.certificate is None
        me.handle(peer, seal_of(peer))
    assert [member for member, _ in me.certificate.signatures] == [0, 2, 3]


def test_restarted_member_signs_no_second_final_model():
    context = party()
    assert Sealing(context, FINAL, None).sign(A)
    assert Sealing(context, FINAL, None).sign(B) == []
