"""Draws a site's code and one accident from a seed."""

from dataclasses import dataclass, replace
from random import Random

ROUNDS, ADDED_ROUNDS, LOCAL_STEPS = 12, 4, 3
EPOCH = 4
"""An epoch has so many batches, so most epochs end inside a round, but each run ends with an epoch."""
ROUNDS_AWAY = 4

NOT_FINITE = ("NaN loss", "NaN input", "inf input", "float16 activation", "float16 gradient", "squared gradient")
RESTARTS = ("restart of one", "restart of all")
ABSENCE = "absence"
LENGTHS = ("longer, corrected", "longer, uncorrected")
KINDS = {"not finite": NOT_FINITE, "restart": RESTARTS, "absence": (ABSENCE,), "length": LENGTHS}

TASKS, CALLBACKS = ("task, built-in SGD", "task"), ("Lightning", "Transformers")
ENTRIES, RECIPES = (*TASKS, "script", *CALLBACKS), ("consensus", "trimmed")
SQUARING = ("Adam", "AdamW with groups", "RMSprop", "Adagrad", "NAdam")
OPTIMIZERS = ("SGD", "SGD with groups", *SQUARING)
SCHEDULERS = (None, "cosine", "one-cycle", "step", "lambda", "warm-up", "by epochs", "plateau")
STATISTICS = (None, "BatchNorm", "InstanceNorm", "spectral norm", "own buffer", "personal")
RESUMES = (None, "checkpoint", "global_step", "checkpoint and global_step")

_ROUNDS_OF = {"not finite": (1, 2, 3, 5, 6, 7, ROUNDS - 1), "absence": (1, 2)}
"""An accident leaves enough rounds to show what it costs, or it strikes in the last one, before the final model."""


@dataclass(frozen=True)
class Draw:
    """Describes the code that all sites run, and the accident that strikes site 0.

    Attributes:
        entry: One of `ENTRIES`. The peers of a callback run the script.
        round, step: The accident strikes in this local step of this round. Both count from 0.
        resume: A script finds its place by its own checkpoint, by `network.global_step`, by both, or not at all.
        states_steps: If this is true, a script gives `attach` its `steps=`.
        crashes: If this is true, an exception in its code stops a task. Otherwise the task stops cleanly.
    """

    entry: str
    recipe: str
    accident: str
    round: int = 5
    step: int = 1
    optimizer: str | None = "Adam"
    scheduler: str | None = None
    scaler: bool = False
    statistics: str | None = None
    resume: str | None = None
    states_steps: bool = False
    crashes: bool = False
    seed: int = 0

    @property
    def kind(self):
        return next(kind for kind, accidents in KINDS.items() if self.accident in accidents)

    @property
    def is_task(self):
        return self.entry in TASKS

    @property
    def has_checkpoint(self):
        return "checkpoint" in (self.resume or "")

    @property
    def follows_network(self):
        return "global_step" in (self.resume or "")

    @property
    def committee(self):
        """Returns n and f of the smallest network in which the accident can happen beside a peer."""
        if self.accident != ABSENCE:
            return 2, 0
        return (4, 1) if self.recipe == "consensus" else (5, 1)


def draw(seed):
    random = Random(seed)
    (entry,) = random.choices(ENTRIES, [10, 30, 50, 5, 5])
    (kind,) = random.choices(list(KINDS), [42, 25, 15, 18])
    drawn = Draw(
        entry,
        random.choice(RECIPES),
        random.choice(KINDS[kind]),
        round=random.choice(_ROUNDS_OF.get(kind, range(1, 6))),
        step=random.randrange(LOCAL_STEPS),
        optimizer=random.choice(OPTIMIZERS),
        scheduler=random.choice(SCHEDULERS),
        scaler=random.random() < 0.4,
        statistics=random.choice(STATISTICS),
        resume=random.choice(RESUMES),
        states_steps=random.random() < 0.5,
        crashes=random.random() < 0.4,
        seed=seed,
    )
    return _possible(drawn, random)


def _possible(drawn, random):
    """Replaces the parts of a draw that its entry or its accident cannot have."""
    if drawn.accident == "squared gradient":  # Without a square, that gradient is only large, and all stays finite.
        entry = "task" if drawn.is_task else drawn.entry
        drawn = replace(drawn, entry=entry, optimizer=random.choice(SQUARING))
    if drawn.entry == "task, built-in SGD":
        drawn = replace(drawn, optimizer=None, scheduler=None)
    if drawn.is_task:
        crashes = drawn.crashes and drawn.kind in ("restart", "absence")
        # `fit` refuses a spectral norm, since its buffers decide the loss.
        statistics = None if drawn.statistics == "spectral norm" else drawn.statistics
        return replace(drawn, scaler=False, statistics=statistics, resume=None, states_steps=False, crashes=crashes)
    if drawn.entry == "script":
        # A schedule that follows scores cannot be replayed, so only a checkpoint resumes it.
        needs_checkpoint = drawn.scheduler == "plateau" and drawn.follows_network
        return replace(drawn, resume=RESUMES[-1] if needs_checkpoint else drawn.resume, crashes=False)
    if drawn.scheduler in ("plateau", "by epochs"):
        drawn = replace(drawn, scheduler="by epochs" if drawn.entry == "Lightning" else "lambda")
    if drawn.kind != "not finite":  # The trainers save a checkpoint after each epoch, and stop right after one.
        round_, step = divmod((drawn.round * LOCAL_STEPS // EPOCH + 1) * EPOCH, LOCAL_STEPS)
        drawn = replace(drawn, round=round_, step=step)
    return replace(drawn, scaler=False, resume=drawn.resume and "checkpoint", states_steps=True, crashes=False)
