"""The keys that earlier releases stored are read under today's names."""

from p2pnode.config.settings import check
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.legacy.keys import present_history, present_result
from tests.raising import raises

NODE = {"name": "a", "listen": "h:1"}


def test_former_setting_takes_effect_and_contradictions_are_refused():
    stored = check(NodeConfig, NODE | {"pieces": 3, "linger_s": 2.0}, "test")
    assert stored == NodeConfig(**NODE, micro_batches=3, shutdown_grace_s=2.0)
    with raises("settings.invalid", match="pieces .*micro_batches"):
        check(NodeConfig, NODE | {"pieces": 2, "micro_batches": 3}, "test")


def test_result_has_each_count_once():
    wanted = {"aggregated": {"a": 3}, "included": {"a": 2}}
    assert present_result({"mixed": {"a": 3}, "kept": {"a": 2}}) == wanted
    assert present_result(wanted | {"mixed": {"a": 3}, "kept": {"a": 2}}) == wanted


def test_history_has_todays_phases_and_exchanges():
    step = {"seconds": {"mix": 1.0, "wire": 2.0}, "exchanges": [None, {"left_out": [1]}]}
    assert present_history({"exchanges": [{"excluded": [2], "left_out": [2]}], "steps": [step]}) == {
        "exchanges": [{"excluded": [2]}],
        "steps": [{"seconds": {"aggregation": 1.0, "waiting": 2.0}, "exchanges": [None, {"excluded": [1]}]}],
    }
