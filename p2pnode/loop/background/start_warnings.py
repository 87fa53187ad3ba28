"""Builds the warnings about settings of a script that its run will not follow.

The script gets them from its node. `p2pnode.loop.probing.foresight` gives the same ones to the founder of a network.
"""

import math
from collections.abc import Iterator
from pathlib import Path

from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.site import Position, State
from p2pnode.training import notices
from p2pnode.training.parameters import weights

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
    yield from about_precision(module)
    if replaces_trained and weights.CONTINUES not in weights.read_metadata(start):
        yield Finding(
            "attach.weights-replaced",
            "note",
            f"model: its weights are replaced by the network's initial ones, from {start}",
            remedy="if yours are pretrained, create the network from this script: p2pnode init … -- python SCRIPT",
        )


def about_precision(module: nn.Module) -> Iterator[Finding]:
    """Yields a warning if each round will round the model's parameters."""
    for message in notices.of_precision(module, "round"):
        yield Finding.of("attach.rounded-to-float32", "note", message)


def about_schedule(position: Position, planned: int | None, left: int, *, restored: bool = False) -> Iterator[Finding]:
    """Yields a warning if the network has finished, or will end before the script does.

    Args:
        position: The script begins to train at this position of the network.
        planned: The script plans this many optimizer steps. It is None if the script has not stated them.
        left: The network's rounds have room for this many of these steps.
        restored: This is True if a trainer has restored a checkpoint, and plans only the steps after it.
    """
    if position.state == State.FINISHED:
        yield Finding("attach.already-finished", "note", notices.FINISHED)
    elif planned is not None and planned > left:
        text = f"the script plans {planned} optimizer steps, but the network ends after {left}"
        remedy = f"plan as many, or create the network with --steps {math.ceil(planned / position.local_steps)}"
        if position.round and restored:
            text, remedy = f"{text} more", "resume the script from its latest checkpoint, unless it does so already"
        elif position.round:
            text, remedy = f"{text} in all", "plan as many, and fit the schedule to them"
        yield Finding("attach.too-few-rounds", "note", text, remedy)


def beyond_plan(planned: int, room: int) -> Finding:
    """Returns the warning for a loop that follows `network.global_step`, and trains on after its planned steps."""
    return Finding(
        "attach.steps-beyond-plan",
        "note",
        f"the loop goes on after its {planned} planned optimizer steps, where network.global_step stays",
        f"plan the {room} steps of the network's rounds, and fit the schedule to them",
    )


def about_empty_rounds(ending: str, rounds: int, entry: EntryPoint) -> Iterator[Finding]:
    """Yields a warning if the network has further rounds after the script's last step.

    Args:
        ending: The warning begins with these words, which say that the loop ends or has ended.
        rounds: The network has this many further rounds.
        entry: The remedy takes its words from this entry point.
    """
    if rounds > 0:
        yield Finding(
            "attach.loop-ended-early",
            "note",
            f"{ending} with {rounds} rounds to go. The node stays for them without an update of its own, and takes "
            "the final model",
            f"{entry.train_on}, or give the network fewer --steps. To stop early together, give {entry.name} "
            "evaluate= and patience=, or the trainer its early stopping",
        )


def about_overlap(*, overlaps: bool, sharded: bool) -> Iterator[Finding]:
    """Yields a warning if the network has `--overlap`, and the script's model is sharded."""
    if overlaps and sharded:
        text = "the network has --overlap, but the ranks of a sharded model wait for each round"
        yield Finding("attach.no-overlap", "note", text, "none, the site's updates count all the same; DDP overlaps")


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
    if unused := [name for name in _OF_THE_TRAINER if name in config.model_fields_set]:
        text = f"{file}: {', '.join(unused)}: no effect on your own loop"
        yield Finding("attach.settings-unused", "note", text, remedy="set it in the script")
