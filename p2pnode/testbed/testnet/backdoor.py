"""Tests the final models of a testnet for the backdoor that its attackers tried to plant."""

from collections.abc import Sequence

from p2pnode.errors import P2PNodeError
from p2pnode.export.trained_model import load_from_home
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.attacks.backdoor import success_rate
from p2pnode.testbed.testnet.provider import NodeView


def add_success(summary: SummaryJson, honest: Sequence[NodeView], backdoor: str) -> None:
    """Add the success rate at the most affected node to the summary, or else a failure."""
    try:
        models = (load_from_home(node.home) for node in honest if node.result is not None)
        summary["backdoor_success"] = max(success_rate(model.trainer, backdoor) for model in models)
    except P2PNodeError as error:
        summary["failures"].append(f"the backdoor's success is unknown: {error}")
