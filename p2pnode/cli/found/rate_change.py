"""Says what a proposal of more or fewer steps does to the learning rates, whose schedules follow the run's length."""

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.node.task_code import is_name_of_script

_SAVED_LENGTH = (
    ". A script also fits its steps= and its epochs. Its own checkpoint restores the old length, so make the scheduler "
    "anew, and advance it to network.global_step"
)
_UNCHANGED_PLAN = (
    ". If a script keeps its steps=, a restart moves that step to the share of the rounds that are done, and so "
    "repeats or skips a part of its schedule"
)


def rate_change(present: Genesis, following: Genesis, step: int, config: NodeConfig) -> Finding | None:
    """Returns the note on a change that takes effect after so many steps, or None if it keeps the run's length.

    Newton's method has no rate, and gets no note.
    """
    training, steps = present.training, following.training.steps
    if steps == training.steps or training.newton or step >= steps:
        return None
    # The genesis does not say whether a task has its own optimizer, but such a task never has a cooldown.
    is_script = config.task is None and (bool(config.script) or is_name_of_script(training.task))
    has_own_code = training.has_coded_model and not training.lr_cooldown
    if has_own_code and is_script:
        parts = ["each script keeps its own learning rate schedule"]
    else:
        parts = ["unless the task has its own optimizer, " * has_own_code + _of_built_in(present, following, step)]
    parts += filter(None, [_of_outer_step(present, following, step)])
    whose = "each site must fit its" if is_script else "if it has one, each site must fit that"
    local_steps = config.local_steps or following.resolved_recipe.local_steps
    length = f"which are {steps * local_steps} optimizer steps here"
    if first_length := training.loop_rounds if config.local_steps is None else None:
        length = f"which is {steps / first_length:.3g} times the first one"
    remedy = f"{whose} schedule to the new length of {steps} rounds, {length}, and start its node again"
    remedy += _SAVED_LENGTH * (config.task is None) + _UNCHANGED_PLAN * bool(first_length)
    return Finding("members.new-length", "note", f"with {steps} steps, {'; '.join(parts)}", remedy * has_own_code)


def _of_built_in(present: Genesis, following: Genesis, step: int) -> str:
    training, rate = following.training, _rate(following, step)
    text = f"the learning rate {_moves(_rate(present, step), rate)}"
    if training.lr_cooldown:
        return f"{text} at step {step}, and falls to 0 by the new end"
    if training.lr_decay_every:
        return f"{text} at step {step}, and its decay ends at {_rate(following, training.steps - 1):.3g}"
    return text


def _rate(genesis: Genesis, step: int) -> float:
    """Returns the built-in SGD's rate at the start of a step, in the unit of `--lr`."""
    training, recipe = genesis.training, genesis.resolved_recipe
    gradients = recipe.gradient_steps(training.steps) * recipe.local_steps
    return training.step_size_at(step * recipe.local_steps, recipe.local_steps, gradients) * (1 - training.momentum)


def _of_outer_step(present: Genesis, following: Genesis, step: int) -> str | None:
    """Returns None if the recipe has no outer step, or one with a constant rate."""
    from p2pnode.defence.stages.outer_step import outer_rate

    settings = present.resolved_recipe.consensus
    if settings is None or not settings.outer_momentum:
        return None

    def rate(genesis: Genesis, at: int) -> float:
        is_judged = genesis.f > 0 and genesis.resolved_recipe.judges_work and not genesis.training.newton
        return outer_rate(settings, at, genesis.training.steps, is_judged)

    before, after, last = rate(present, step), rate(following, step), rate(following, following.training.steps)
    return f"the outer step's rate {_moves(before, after)} at step {step}, and falls to {last:.3g} by the new end"


def _moves(before: float, after: float) -> str:
    old, new = f"{before:.3g}", f"{after:.3g}"
    return f"stays {new}" if old == new else f"{'rises' if after > before else 'drops'} from {old} to {new}"
