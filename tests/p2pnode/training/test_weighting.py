import pytest

from p2pnode.node.runtime.build import build_node
from tests.loopback import LogBook, found_network

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("average", "f", "warns"), [(50.0, 0, True), (2000.0, 1, True), (2000.0, 0, False), (300.0, 1, False)]
)
def test_node_warns_where_its_weight_can_harm_the_model(tmp_path, average, f, warns):
    _, homes = found_network(tmp_path, 5, f, training={"average_samples": average})
    build_node(homes[0], log := LogBook())
    assert bool(log.of("weights slow learning")) == warns
