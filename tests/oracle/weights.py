"""Parts that read, copy, load or write the weights."""

from dataclasses import replace

from tests.oracle.looks import SCORE, under
from tests.oracle.parts import BETWEEN_STEPS, Event, Part

OUTSIDE_THE_GRAPH = (*BETWEEN_STEPS, "before_step")

REPTILE = """
state, start = model.state_dict(), kept["reptile"]
model.load_state_dict({name: start[name].lerp(state[name], 0.5) for name in NAMES}, strict=False)
kept["reptile"] = copy.deepcopy(model.state_dict())
"""

AVERAGING = {
    "parameters": 'for mean, p in zip(kept["KEY"].parameters(), model.parameters()):\n    mean.data.lerp_(p.data, 0.2)',
    "state_dict": """
means, state = kept["KEY"].state_dict(), model.state_dict()
for name in NAMES:
    means[name].lerp_(state[name], 0.2)
""",
}

SWAPS = {
    "state_dict": f"""
backup = copy.deepcopy(model.state_dict())
model.load_state_dict(kept["swapped"].state_dict())
{SCORE}
model.load_state_dict(backup)
""",
    "parameters": f"""
backup = [p.detach().clone() for p in model.parameters()]
for p, mean in zip(model.parameters(), kept["swapped"].parameters()):
    p.data.copy_(mean)
{SCORE}
for p, own in zip(model.parameters(), backup):
    p.data.copy_(own)
""",
}

WRITES = {
    "clamp": under("torch.no_grad()", "for p in model.parameters():\n    p.clamp_(-0.4, 0.4)"),
    "prune": "core.second.weight.data.mul_(torch.arange(64, device=DEVICE).view(8, 8) % 3 != 0)",
    "noise": under("torch.no_grad()", "for p in core.head.parameters():\n    p.add_(torch.randn_like(p), alpha=0.01)"),
    "decay": "for p in core.first.parameters():\n    p.data = p.data * 0.98",
}


def _copy(dice, key, code="copy.deepcopy(model)"):
    """Made before the block, or inside."""
    return {dice.choice(("setup", "inside")): f'kept["{key}"] = {code}'}


def _teaching(dice, key):
    """A pass of a copy is no look at the model."""
    code = under("torch.no_grad()", f'y = 0.7 * y + 0.3 * kept["{key}"].eval()(x)')
    return dice.action(code, slots=("before_pass",), schedule=dice.often())


def checkpoint(dice):
    name, code = dice.choice(
        (
            ("state_dict", 'kept["state"] = model.state_dict()'),
            ("state_dict of a child", 'kept["head"] = copy.deepcopy(core.head.state_dict())'),
            ("torch.save of state_dict", "torch.save([net.state_dict(), optimizer.state_dict()], io.BytesIO())"),
        )
    )
    return Part(name, actions=(dice.action(code),))


def pickled(dice):
    code = (
        'torch.save(model, file := io.BytesIO())\nfile.seek(0)\nkept["pickled"] = torch.load(file, weights_only=False)'
    )
    return Part("torch.save of the model", actions=(dice.action(code),), clashes=("parametrized",))


def snapshot(dice):
    code = 'kept["snapshot"] = copy.deepcopy(model).eval()\n' + under("torch.no_grad()", 'kept["snapshot"](held_x)')
    return Part("deepcopy", actions=(dice.action(code),))


def reptile(dice):
    action = dice.action(REPTILE, Event.TOUCHES, slots=BETWEEN_STEPS)
    return Part("Reptile", _copy(dice, "reptile", "copy.deepcopy(model.state_dict())"), actions=(action,))


def rollback(dice):
    saves = dice.action('kept["good"] = copy.deepcopy(model.state_dict())', Event.SAVES)
    loads = dice.action('model.load_state_dict(kept["good"])', Event.LOADS, slots=BETWEEN_STEPS, schedule=dice.rarely())
    return Part("rollback", _copy(dice, "good", "copy.deepcopy(model.state_dict())"), actions=(saves, loads))


def moving_average(dice):
    by, teaches = dice.choice(list(AVERAGING)), dice.choice((True, False))
    update = dice.action(AVERAGING[by].replace("KEY", "mean"), *[Event.TOUCHES] * teaches)
    actions = (update, _teaching(dice, "mean")) if teaches else (update,)
    return Part(f"EMA by {by}{' as teacher' * teaches}", _copy(dice, "mean"), actions=actions)


def swapped_average(dice):
    """Its validation sees the weights that the script has put there. Only the backup can carry a look into training."""
    by = dice.choice(list(SWAPS))
    update = dice.action(AVERAGING["parameters"].replace("KEY", "swapped"), schedule=dice.often())
    swap = dice.action(SWAPS[by], Event.TOUCHES, slots=BETWEEN_STEPS)
    return Part(f"average swapped in and back by {by}", _copy(dice, "swapped"), actions=(update, swap))


def averaged_model(dice):
    """An update is a look of its own, which ends with the call."""
    update, teaches = dice.action('kept["swa"].update_parameters(model)'), dice.choice((True, False, False))
    actions = (replace(update, events=(Event.FEEDS,)), _teaching(dice, "swa")) if teaches else (update,)
    adds = _copy(dice, "swa", "AveragedModel(model)")
    return Part(f"AveragedModel{' as teacher' * teaches}", adds, actions=actions)


def target_network(dice):
    update = dice.action('kept["target"].load_state_dict(model.state_dict())', Event.TOUCHES)
    return Part("target network", _copy(dice, "target"), actions=(update, _teaching(dice, "target")))


def write(dice):
    name = dice.choice(list(WRITES))
    return Part(name, actions=(dice.action(WRITES[name], Event.TOUCHES, slots=OUTSIDE_THE_GRAPH),))


def penalty(dice):
    code = "(0.05 * core.head.weight.square().sum()).backward()"
    return Part("penalty on the weights", actions=(dice.action(code, Event.TOUCHES, slots=BETWEEN_STEPS),))


def left_over(dice):
    """An epoch ends with micro-batches that fill no step. Their gradients join the next one, or are dropped."""
    code = "(loss_of(*batch()) / 2).backward()" + dice.choice(("", "\noptimizer.zero_grad()"))
    return Part("left-over micro-batch", actions=(dice.action(code, Event.TRAINS, slots=BETWEEN_STEPS),))


WEIGHTS = {
    checkpoint: 5,
    pickled: 1.5,
    snapshot: 2,
    reptile: 3,
    rollback: 3,
    moving_average: 4,
    swapped_average: 3,
    averaged_model: 3,
    target_network: 3,
    write: 6,
    penalty: 1,
    left_over: 2,
}
