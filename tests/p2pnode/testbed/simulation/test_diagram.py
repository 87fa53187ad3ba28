"""Tests the diagram of a run against a golden text."""

import numpy as np
import pytest

from p2pnode.network.codec import Have, Want
from p2pnode.node.events import TransferMessage, VectorSend
from p2pnode.protocols.effects import Echo, HeaderEcho, Hello, Proposal, Ready, WitnessReport
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.steps.effects import Received
from p2pnode.testbed.simulation.diagram import diagram
from p2pnode.testbed.simulation.links import Delivery
from tests.ideal import JUNK, signed
from tests.scenarios import ran

A, B = bytes([0xAB, 0xCD, 0xEF]) * 10 + b"ab", bytes(32)


def told(time, source, to, payload):
    return Delivery(time, PeerId(source), PeerId(to), payload, 0.0)


GOLDEN = """\
     time  n0     n1     n2     n3
    0.000  ○──────▶      │      │      hello, since step 4
    1.000  ○────────────────────▶      Proposal 4/0/0 of n0 abcdef
    1.500  ◀────────────────────○      Echo 4/0/0 of n0
    2.000  │      ○──────▶      │      bytes abcdef for 4/0/0
    2.125  │      ◀──────○      │      want abcdef
    2.250  │      ◀──────○      │      have
   30.000  │      │      ◀──────○      HeaderEcho 4/0/0 of n0 abcdef
  100.062  │      │      ○──────▶      Ready 4/1/2 of n1 000000
  100.062  ◀─────────────○      │      WitnessReport 4/0/0 of n0,n1,n3"""


def test_diagram_has_one_line_per_delivery():
    slot, member = Slot(4), PeerId(0)
    deliveries = [
        told(0, 0, 1, Received(member, Hello(4))),
        told(1, 0, 3, Received(member, Proposal(signed(0, A, slot)))),
        told(1.5, 3, 0, Received(PeerId(3), Echo(slot, member, JUNK))),
        told(2, 1, 2, VectorSend(PeerId(2), slot, A, np.zeros(1, np.float32))),
        told(2.125, 2, 1, TransferMessage(PeerId(2), Want(slot, A))),
        told(2.25, 2, 1, TransferMessage(PeerId(2), Have(((slot, A), (slot, B))))),
        told(30, 3, 2, Received(PeerId(3), HeaderEcho(signed(0, A, slot)))),
        told(100.0624, 2, 3, Received(PeerId(2), Ready(Slot(4, 1, 2), PeerId(1), B))),
        told(100.0624, 2, 0, Received(PeerId(2), WitnessReport(slot, (PeerId(0), PeerId(1), PeerId(3))))),
    ]
    assert diagram(4, deliveries) == GOLDEN


@pytest.mark.long
def test_columns_align_with_their_heads():
    _, deliveries = ran("jungle-rb", ("equivocate",), nodes=7, f=2, steps=1)
    head, *lines = diagram(7, deliveries).splitlines()
    assert len(lines) > 500
    places = [head.index(f"n{member}") for member in range(7)]
    for line in lines:
        assert {line[place] for place in places} <= set("│○▶◀─")
        arrow = [line[place] for place in places]
        assert (arrow.count("○"), arrow.count("▶") + arrow.count("◀")) == (1, 1)
        assert line[places[0] - 1] == " "
        assert line[places[-1] + 1] == " "


def test_empty_diagram_is_only_a_head():
    assert diagram(2, []) == "     time  n0     n1"
