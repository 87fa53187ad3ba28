"""Decides what a trial does if it splits a task's data among so many nodes that some have less than a batch.

Testnets and simulations follow one rule. A default batch shrinks to the samples of each such node, and a batch that the
user has chosen is refused.
"""

from collections.abc import Mapping

from p2pnode.errors import ConfigError
from p2pnode.findings import Finding


def smaller_batches(batch: int, samples: Mapping[str, int], *, is_default: bool) -> dict[str, int]:
    """Returns the batch of each node that has fewer samples than `batch`, by the node's name.

    Args:
        samples: the number of training samples of each node, by its name.

    Raises:
        ConfigError: if a node has no sample, or fewer than a batch that the user has chosen.
    """
    small = {name: count for name, count in samples.items() if count < batch}
    if not small:
        return {}
    poorest, least = min(small.items(), key=lambda pair: pair[1])
    if not least:
        raise ConfigError(
            f"--nodes {len(samples)}: the split of {sum(samples.values())} training samples leaves none for {poorest}",
            remedy="choose fewer nodes, or a larger --alpha",
            code="data.fewer-samples-than-nodes",
        )
    if not is_default:
        raise ConfigError(
            f"--local-batch {batch}: {poorest} has only {least} training samples",
            remedy=f"choose {least} or fewer, or leave it out",
            code="data.fewer-samples-than-batch",
        )
    return small


def batch_note(batch: int, smaller: Mapping[str, int], nodes: int) -> Finding:
    """Returns the note that tells the user of these smaller batches. There must be at least one."""
    least, most = min(smaller.values()), max(smaller.values())
    text = (
        f"{len(smaller)} of the {nodes} nodes have fewer samples than the task's batch of {batch}, so each of "
        f"them takes all its {least}{f' to {most}' * (most > least)} in every step"
    )
    return Finding("default.batch", "note", text)
