"""Foresees the warnings that a probed script will get in a new network, so that its founder reads them in time.

A running node is often detached, and all sites have agreed to its network by then. Each finding here comes from the
function that later warns the running script, so the two cannot disagree.
"""

import math
from collections.abc import Iterator
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import balancing
from p2pnode.loop.background import start_warnings
from p2pnode.loop.background.pace import StepsPerRound, steps_left
from p2pnode.loop.entry_points import ATTACH, TRANSFORMERS
from p2pnode.loop.probing.description import Description
from p2pnode.loop.site import Position, State
from p2pnode.loop.stopping_options import StoppingOptions
from p2pnode.sitedata.loop_data import require_data


def foresee(script: Description, genesis: Genesis, config: NodeConfig, file: Path) -> Iterator[Finding]:
    """Yields a note for each conflict between a script and a network that has not begun.

    Args:
        script: The probe has found this out about the founder's script.
        genesis: It holds the network's settings.
        config: It holds the settings of the founder's node.
        file: These settings belong in this `node.toml`.
    """
    yield from _about_length(script, genesis, config)
    yield from StoppingOptions(**script.wishes).unmet(
        keeps_best=genesis.keep_best, stops_early=genesis.stop_after is not None
    )
    yield from start_warnings.about_settings(genesis, config, file, script.samples)
    yield from start_warnings.about_overlap(overlaps=genesis.recipe.overlap, sharded=script.has_shards)
    yield from (Finding(**fields) for fields in script.warnings)
    if script.balanced:
        yield from balancing.about_shares(genesis)
    if not script.has_data:
        try:
            require_data(genesis, None, script.entry)
        # This is no refusal, because the sites may run other scripts than the one that describes the model.
        except ConfigError as error:
            yield Finding.of(error.code, "note", error)


def _about_length(script: Description, genesis: Genesis, config: NodeConfig) -> Iterator[Finding]:
    """Yields a note if the network will end before the script, or the script before the network."""
    if script.steps is None:
        return
    # These remedies are the same for all callbacks.
    entry = ATTACH if script.entry == ATTACH.name else TRANSFORMERS
    local_steps = config.local_steps or genesis.resolved_recipe.local_steps
    start = Position(State.TRAINS, 0, genesis.training.steps, local_steps)
    spread = StepsPerRound.of(genesis, config, script.steps)
    yield from start_warnings.about_schedule(start, script.steps, steps_left(start, spread))
    # A script whose steps are spread takes at least one in each round.
    filled = math.ceil(script.steps / local_steps) if spread is None else script.steps
    ending = f"the script plans {script.steps} optimizer steps, so its loop ends"
    yield from start_warnings.about_empty_rounds(ending, start.rounds - filled, entry)
