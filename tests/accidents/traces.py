"""Records what a site's own code can see of its training, and lets the accident strike there."""

import math
from dataclasses import dataclass, field

import torch

from tests.accidents import parts
from tests.accidents.draws import NOT_FINITE

OPTIMIZER, BUFFERS, PERSONAL, SCALER, SCORES = "optimizer state", "buffers", "personal layers", "scaler", "scores"

_MOVING_RATE = 1e-4
"""A step with a lower rate may leave float32 weights as they are."""


class StopError(Exception):
    """The site's own code raises this to stop the site."""


@dataclass
class Step:
    """Describes one backward pass, and the optimizer step that followed it.

    Attributes:
        start: The site had been restarted so many times.
        round, index: The site had taken `index` optimizer steps in this round.
        passed: A task learns of a round only at its end. If it skipped rounds, this step is of one of the `passed`
            rounds before `round`, or of that round itself.
        rates: This has the learning rate of each group. It is None if the scaler skipped the step, or if it is hidden.
        count: The optimizer's state had seen so many steps before, if that state shows it.
        fresh: These parts of the site's state were as the code had made them.
        broken: These parts were not finite, before or after the step.
        idle: The step left most weights of the first layer as they were, or made them not finite.
        scale: The scaler had this scale. It grows only after thousands of steps, so never in these runs.
    """

    start: int
    round: int
    index: int
    batch: tuple[int, ...]
    passed: int = 0
    skipped: bool = False
    rates: tuple[float, ...] | None = None
    count: int | None = None
    fresh: set[str] = field(default_factory=set)
    broken: set[str] = field(default_factory=set)
    idle: bool = False
    scale: float = 1.0


class Trace:
    """Follows one site through all its starts.

    Attributes:
        planned: The run has so many optimizer steps.
        length: The site's code makes its schedule for so many optimizer steps.
        stop: This function stops the site from within its model.
        cancel: This function stops a task cleanly, from any thread.
        at_round: This function is called when the site reaches a round. It may hold the site back.
        scores: This has the round and the loss of each evaluation.
        broken_at_end: These parts were not finite after the last round.
        checkpoint: A script keeps its own checkpoint here.
        error: This exception has ended the site's last start.
    """

    def __init__(self, draw, site, home):
        self.draw, self.site, self.home = draw, site, home
        self.steps, self.scores, self.broken_at_end = [], [], set()
        self.start, self.round, self.index = -1, 0, 0
        self.planned = self.length = 0
        self.stop, self.cancel, self.at_round = _raise_stop, lambda: None, lambda _: None
        self.checkpoint = self.error = self.result = self.scaler = self._optimizer = None
        self._is_due = draw.kind != "length" and (site == 0 or draw.accident == "restart of all")
        self._initial = _state(draw, parts.Model(draw))
        self._gauge = self._before = self._fresh = None
        self._reported = 0

    def begin(self):
        """Notes a start of the site's code."""
        self.start, self.index, self._gauge, self._reported = self.start + 1, 0, None, len(self.steps)

    def finish(self, model, result):
        """Notes the end of the run."""
        self.broken_at_end, self.result = self.broken(model), result
        if not math.isfinite(parts.score(model.eval(), self.site)["loss"]):
            self.broken_at_end.add(SCORES)

    def reach(self, round_):
        """Notes the round to which the next step belongs."""
        if round_ != self.round:
            self.round, self.index, self._gauge = round_, 0, None
            self.at_round(round_)

    def complete(self, rounds):
        """Notes that a task has completed so many rounds, to which its steps since the last call belong."""
        for step in self.steps[self._reported :]:
            step.round, step.passed = rounds - 1, max(0, rounds - 1 - step.round)
        self._reported = len(self.steps)
        self.reach(rounds)

    def forward(self, model):
        """Returns the accident that spoils this training pass, or None. If the accident is a stop, the site stops."""
        state = _state(self.draw, model).items()
        self._fresh = {part for part, now in state if now and all(map(torch.equal, now, self._initial[part]))}
        if not self._is_due or (self.round, self.index) != (self.draw.round, self.draw.step):
            return None
        self._is_due = False
        return self.draw.accident if self.draw.accident in NOT_FINITE else self.stop()

    @property
    def was_spared(self):
        """Returns True if an accident was meant for this site, but has not happened."""
        return self._is_due

    def backward(self, model, batch):
        """Records a step at its backward pass."""
        step = Step(self.start, self.round, self.index, batch, skipped=model.gauge is None, fresh=self._fresh)
        step.broken, step.scale = self.broken(model), self.scaler.get_scale() if self.scaler else 1.0
        if model.gauge is not None:
            self._read_gauge(model)
            self.index += 1
        self.steps.append(step)

    def gauge_gradient(self):
        """Returns the gradient of the model's gauge: 1 in its first element, and in one that never had a gradient.

        So the built-in SGD moves the second of these by the learning rate, and the first by that rate times
        (1 − βᵏ)/(1 − β), if its momentum has seen k gradients. The exchange hides the last step of each round.
        """
        gradient = torch.zeros(parts.GAUGES)
        gradient[0] = gradient[1 + len(self.steps)] = 1
        return gradient

    def _read_gauge(self, model):
        before, self._gauge = self._gauge, model.gauge.detach().double()
        if before is None or not self.steps or self.steps[-1].start != self.start:
            return
        moved, step = before - self._gauge, self.steps[-1]
        if (rate := moved[len(self.steps)].item()) > 0:
            step.rates = (rate,)
            step.count = round(math.log(1 - moved[0].item() / rate * (1 - parts.MOMENTUM), parts.MOMENTUM)) - 1

    def watch(self, model, optimizer, scaler=None):
        """Lets the optimizer's hooks complete the record of each step."""

        def before(*_):
            state = optimizer.state.get(model.first.weight, {})
            count = int(state["step"]) if "step" in state else None
            is_fresh = not any(each.any() for each in state.values() if torch.is_tensor(each) and each.dim())
            self._before = parts.rates_of(optimizer), count, is_fresh, model.first.weight.detach().clone()

        def after(*_):  # Lightning takes the backward pass between the two hooks.
            step, weights = self.steps[-1], model.first.weight.detach()
            step.skipped, (step.rates, step.count, is_fresh, former) = False, self._before
            step.fresh |= {OPTIMIZER} if is_fresh else set()
            is_frozen = step.rates[0] >= _MOVING_RATE and (weights == former).float().mean() > 0.5
            step.idle = bool(is_frozen or not weights.isfinite().all())
            step.broken |= self.broken(model)
            self.index += 1

        self._optimizer, self.scaler = optimizer, scaler
        optimizer.register_step_pre_hook(before)
        optimizer.register_step_post_hook(after)

    def broken(self, model):
        """Returns the parts of the site's state that are not finite now. A scale of zero counts as such."""
        state = _state(self.draw, model)
        if self._optimizer is not None:
            values = (value for each in self._optimizer.state.values() for value in each.values())
            state[OPTIMIZER] = list(filter(torch.is_tensor, values))
        broken = {part for part, tensors in state.items() if not all(each.isfinite().all() for each in tensors)}
        return broken | ({SCALER} if self.scaler and not 0 < self.scaler.get_scale() < math.inf else set())


def _state(draw, model):
    own = {PERSONAL: list(model.head.parameters())} if draw.statistics == "personal" else {}
    return {BUFFERS: list(model.buffers()), **own}


def _raise_stop():
    raise StopError
