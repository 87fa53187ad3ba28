import pytest

from p2pnode.network.codec import Described, decode, encode
from p2pnode.sitedata.description import Description, Names, PeerData
from tests.raising import raises

OWN = Description(classes=Names.of(["cat", "dog"]), magnitude=0, shared="a")
OTHER = Description(classes=Names.of(["dog", "fox"])).document


def test_f_peers_cannot_stop_a_node_but_one_more_does():
    peers = PeerData(OWN, f=1)
    assert "only here: 'cat'; only there: 'fox'" in peers.hear("b", OTHER, training=False)
    assert peers.hear("b", OTHER, training=False) is None
    assert peers.hear("c", OWN.document, training=False) is None
    with raises("data.peers-differ", match=r"\bd .*classes"):
        peers.hear("d", OTHER, training=False)


def test_newcomer_cannot_stop_a_node_that_trains():
    assert "other classes" in PeerData(OWN, f=0).hear("b", OTHER, training=True)


@pytest.mark.parametrize(("theirs", "warning"), [({"magnitude": 8}, "same units"), ({"shared": "b"}, "shared=False")])
def test_other_scales_and_unshared_data_are_warned_of(theirs, warning):
    assert warning in PeerData(OWN, f=0).hear("b", Description(**theirs).document, training=False)


def test_many_names_fit_a_message_and_all_count():
    one, other = (Names.of([f'"{i}ü' for i in range(5000)] + [last]) for last in "ab")
    sent = decode(encode(Described(Description(columns=one, classes=one, shared="f" * 32).document)))
    assert "differ after the first" in PeerData(Description(columns=other), 1).hear("b", sent.document, training=False)
