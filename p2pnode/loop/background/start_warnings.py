"""Builds the warnings that a script gets when its node starts, about settings that the run will not follow."""

from collections.abc import Iterator
from pathlib import Path

from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.site import Position, State
from p2pnode.training import notices

_OF_THE_TRAINER = ("local_batch", "autocast", "micro_batches")
"""The settings in `node.toml` that only the node's built-in trainer reads. A script's own loop ignores them."""


def about_weights(module: nn.Module, start: Path, *, replaces_trained: bool) -> Iterator[Finding]:
    """Yields a warning for each way in which joining the network changes the model's values unexpectedly.

    Args:
        module: This is the script's model, before the network's initial weights are loaded into it.
        start: This file holds the network's initial weights.
        replaces_trained: This is True if the model's own weights seem trained, and that file is about to replace them.
    """
    for message in notices.of_constants(module, start):
        yield Finding.of("attach.constants-differ", "note", message)
    for message in notices.of_precision(module, "round"):
        yield Finding.of("attach.rounded-to-float32", "note", message)
    if replaces_trained:
        yield Finding(
            "attach.weights-replaced",
            "note",
            f"model: its weights are replaced by the network's initial ones, from {start}",
            remedy="if yours are pretrained, create the network from this script: p2pnode init … -- python SCRIPT",
        )


def about_schedule(
    position: Position, planned: int | None, left: int, entry: EntryPoint, *, restored: bool = False
) -> Iterator[Finding]:
    """Yields a warning if the network has finished, will end before the script does, or resumes in a later round.

    Args:
        position: The script begins to train at this position of the network.
        planned: The script plans this many optimizer steps. It is None if the script has not stated them.
        left: The network's remaining rounds have room for this many optimizer steps.
        entry: The remedy takes its words from this entry point.
        restored: This is True if a trainer has restored its optimizer and schedule from a checkpoint.
    """
    if position.state == State.FINISHED:
        yield Finding("attach.already-finished", "note", notices.FINISHED)
    elif planned is not None and planned > left:
        # After a restart, a smaller plan would be divided among all rounds again, and so lose steps.
        yield Finding(
            "attach.too-few-rounds",
            "note",
            f"the script plans {planned} optimizer steps, but the network ends after {left} more",
            remedy="resume the script from its own checkpoint, unless it does so already"
            if position.round
            else "plan as many, or give the network more --steps",
        )
    elif position.round and not restored:
        yield Finding(
            "attach.optimizer-not-resumed",
            "note",
            f"the model continues after round {position.round}, but optimizer and schedule are as the script made them",
            remedy=f"restore them from its own checkpoint, or advance the schedule by {entry.network}.round",
        )


def about_settings(genesis: Genesis, config: NodeConfig, file: Path, samples: int | None) -> Iterator[Finding]:
    """Yields a warning for each setting of the network or the node that cannot take effect in this script's loop.

    Args:
        genesis: It holds the network's settings.
        config: It holds the node's settings.
        file: The node's settings were read from this `node.toml`.
        samples: The site has this many training samples. It is None if the script has not stated them.
    """
    if samples is None and genesis.training.average_samples is not None:
        text = "the network weights sites by their samples, and this one counts as average"
        yield Finding("attach.samples-unknown", "note", text, remedy="give samples=")
    if config.compare:
        text = "compare: the node cannot repeat your loop"
        yield Finding("attach.cannot-compare", "note", text, remedy="train alone yourself, and call p2pnode.compare")
    if unused := [name for name in _OF_THE_TRAINER if name in config.model_fields_set]:
        text = f"{file}: {', '.join(unused)}: no effect on your own loop"
        yield Finding("attach.settings-unused", "note", text, remedy="set it in the script")
