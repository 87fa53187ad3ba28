"""Trains one site by `fit` or by `attach`, from one start of its code to the end of the run or to its stop."""

import asyncio
import copy
from contextlib import suppress
from functools import partial
from itertools import islice

import torch
import uvloop
from torch.nn.functional import cross_entropy

import p2pnode
from tests.accidents import parts
from tests.accidents.draws import EPOCH, LOCAL_STEPS

SKIPS_MAX = 10 * LOCAL_STEPS
"""A script gives up once its scaler has skipped so many steps. It would otherwise never reach the end of its round."""


def run_task(trace):
    draw, model = trace.draw, parts.Model(trace.draw, trace)

    def optimizer(module):
        made = parts.optimizer_of(draw, module)
        trace.watch(module, made)
        if (scheduler := parts.scheduler_of(draw, made, trace.length)) is None:
            return made
        interval = "epoch" if parts.every(draw) > 1 else "step"
        return made, {"scheduler": scheduler, "interval": interval, "monitor": "constant"}

    def on_step(step):
        if step.evaluated:
            trace.scores.append((step.step, step.test_loss))
        trace.complete(step.step)

    async def fit():
        trace.cancel = partial(asyncio.get_running_loop().call_soon_threadsafe, asyncio.current_task().cancel)
        if not draw.crashes:
            trace.stop = lambda: trace.cancel() and None
        fitted = await p2pnode.fit_async(
            model,
            parts.samples(trace.site),
            cross_entropy,
            trace.home.path,
            test=parts.samples(100 + trace.site),
            metric={"constant": lambda *_: 1.0} if draw.scheduler == "plateau" else None,
            optimizer=draw.optimizer and optimizer,
            personal=parts.personal(draw),
            on_step=on_step,
        )
        if fitted.finished:
            trace.finish(model, fitted.result)

    with suppress(asyncio.CancelledError):
        uvloop.run(fit())


def run_script(trace):
    draw, model, (features, labels) = trace.draw, parts.Model(trace.draw, trace), parts.samples(trace.site)
    optimizer, scaler = parts.optimizer_of(draw, model), torch.amp.GradScaler("cpu", enabled=draw.scaler)
    schedule, every, taken = parts.scheduler_of(draw, optimizer, trace.length), parts.every(draw), 0
    replays = draw.follows_network and draw.scheduler not in (None, "plateau")
    trace.watch(model, optimizer, scaler)
    saved = [each for each in (model, optimizer, schedule, scaler) if each is not None]
    if draw.has_checkpoint and trace.checkpoint is not None:
        taken, states = trace.checkpoint
        for each, state in zip(saved, states, strict=True):
            each.load_state_dict(state)

    def position():
        return network.global_step if draw.follows_network else taken

    def goes_on():
        gives_up = sum(step.skipped for step in trace.steps) >= SKIPS_MAX
        return not network.finished and position() < trace.planned and not gives_up

    steps = trace.planned if draw.states_steps else None
    try:
        with p2pnode.attach(model, optimizer, trace.home.path, steps=steps, **options(trace)) as network:
            while goes_on():
                epoch, done = divmod(position(), EPOCH)
                for rows in islice(parts.order(trace.site, epoch).split(parts.BATCH), done, None):
                    trace.reach(network.round)
                    while replays and schedule.last_epoch < network.global_step // every:
                        schedule.step()
                    before = position()
                    optimizer.zero_grad()
                    scaler.scale(cross_entropy(model(features[rows]), labels[rows])).backward()
                    scaler.step(optimizer)
                    scaler.update()
                    taken += 1
                    # A restart repeats the steps of an unfinished round, which must not advance the schedule again.
                    if schedule and not replays and position() // every > max(before // every, schedule.last_epoch):
                        parts.advance(draw, schedule)
                    if not goes_on():
                        break
    finally:
        trace.checkpoint = taken, copy.deepcopy([each.state_dict() for each in saved])
    trace.finish(model, network.result)


def options(trace):
    """Returns the arguments that a script and a callback share."""

    def evaluate(model):
        score = parts.score(model, trace.site)
        trace.scores.append((trace.round, score["loss"]))
        return score

    return {"evaluate": evaluate, "personal": parts.personal(trace.draw), "console": "none"}
