"""Replacements for training in tests of experiments: reproducible outcomes, and failures."""

import math
import os
import signal
from dataclasses import replace

from p2pnode.testbed.experiments.grid import key_of, read
from p2pnode.testbed.simulation.outcome import Outcome

RULES = """
name = "rules"
[base]
nodes = 13
byzantine = 2
steps = 20
[grid]
rule = ["median", "trimmed-mean"]
attack = ["none", "alie", "sign-flip"]
seed = [1, 2]
[reference]
recipe = "dsgd"
byzantine = 0
"""


def experiment(folder, text=RULES, **overrides):
    """The experiment of a text."""
    file = folder / "x.toml"
    file.write_text(text)
    return read(file, overrides)


def learned(trial, progress=None):
    """A reproducible outcome that depends on the trial."""
    chance = int(key_of(trial)[:4], 16) / 16**4 / 10
    mean = (0.9 if not trial.attack or trial.rule != "mean" else 0.2) + chance / 2
    worst = mean - 0.01
    for step in range(1, trial.steps + 1):
        if progress is not None:
            progress(step, trial.steps)
    curve = [(step, mean * step / trial.steps, worst * step / trial.steps) for step in range(0, trial.steps + 1, 10)]
    outcome = Outcome({"n0": mean, "n1": worst}, mean, worst, 0.5, curve, 1.5, 1000, None)
    return replace(outcome, metric="accuracy", loss=1 - mean, reached=0.75 if trial.attack else None)


def without_metric(trial):
    """The outcome of a task that has only a loss, which falls to 0.0001 times the seed."""
    losses = [(0, 1.0), (10, 1e-2), (20, 1e-4 * trial.seed)]
    nothing = {"accuracies": {"n0": math.nan}, "mean": math.nan, "worst": math.nan, "curve": [], "metric": None}
    return replace(learned(trial), **nothing, loss=losses[-1][1], loss_curve=losses, diameter_curve=[(20, 0.5)])


def failing(trial, progress):
    """Fail in a way that depends on the attack."""
    if trial.attack == ("sign-flip",):
        raise ValueError("lost the way")
    if trial.attack == ("alie",):
        return replace(learned(trial), mean=float("nan"))
    return learned(trial, progress)


def dying(trial, progress):
    """As `failing`, or end the worker process, as a lack of memory does."""
    if trial.attack == ("random",):
        os.kill(os.getpid(), signal.SIGKILL)
    if trial.attack == ("zero",):
        os._exit(3)
    return failing(trial, progress)


def reporting_threads(trial, progress):
    import torch

    return replace(learned(trial, progress), deliveries=torch.get_num_threads())


def stuck_after_three(begun, trial, progress):
    """Three trials as `learned`. The next one never ends. The file `begun` counts them."""
    with begun.open("a") as file:
        file.write("x")
    if begun.stat().st_size > 3:
        signal.pause()
    return learned(trial, progress)
