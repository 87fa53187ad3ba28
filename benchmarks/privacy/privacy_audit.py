"""Audits shared noise: a lower bound on ε from what t colluders see, beside the ε that a site claims.

A site has one canary for each parameter: a sample whose gradient lies along that parameter alone. A coin decides
whether each has its gradient or none. Trainer, masks, coin and opening are a node's own, without a network.
In each round, f members are absent, f add no noise, and t subtract their own noise from the sum.

A canary's score is its entry in what remains, added over all rounds. Scores with and without a gradient lie μ
deviations apart. The bound assumes that scores are independent and normal, so that a bound on μ gives one on ε.
Many canaries in one run are from arXiv 2302.03098, and ε from a Gaussian trade-off curve is from arXiv 2302.07956.
"""

import importlib
import math
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Annotated, NamedTuple

import numpy as np
import torch
import typer
from numpy.typing import NDArray
from scipy.optimize import brentq
from scipy.special import log_ndtr, ndtr, ndtri
from torch import Tensor, nn

from benchmarks.app import AsJson, Quick, Repeats, app, report, tracked
from p2pnode.arrays.vectors import Vector, digest_of
from p2pnode.config.genesis import Training
from p2pnode.config.identity.keys import NodeKey
from p2pnode.masking import coin
from p2pnode.masking.opening import Opening, piece
from p2pnode.masking.origin import mask
from p2pnode.masking.payload import Payload
from p2pnode.masking.rounding import with_noise
from p2pnode.masking.scheme import NoisyScheme
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.protocols.header import PeerId
from p2pnode.training.differential_privacy.accountant import Spending
from p2pnode.training.differential_privacy.private_gradients import SECRET_BYTES, Budget, PrivateSums, plan_budget
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer

DELTA, CONFIDENCE = 1e-5, 0.95
CANARIES, QUICK_CANARIES = 1024, 256
"""Of one run."""

RUNS, QUICK_RUNS = 12, 3

_CLIP_SAMPLES, _CANARY_LENGTH = 0.5, 10.0
"""A canary is far too long, so the audit also fails if nothing clips it."""


class Case(NamedTuple):
    """A network. The site asks for all its samples, and its budget decides how many it draws."""

    n: int
    f: int
    t: int
    epsilon: float
    multiplier: float
    rounds: int


CASES = (
    Case(5, 1, 1, 1.0, 12.0, 10),
    Case(5, 1, 1, 1.0, 5.0, 25),
    Case(13, 2, 2, 3.0, 3.2, 5),
    Case(13, 2, 2, 3.0, 2.5, 8),
)
QUICK_CASES = (Case(5, 1, 1, 3.0, 2.0, 2), Case(5, 1, 1, 3.0, 2.0, 4))


@dataclass(frozen=True, slots=True)
class Row:
    """One network, with the members' noise as it is or halved.

    Args:
        claimed: the ε that the site reports at the end.
        opacus: ε by Opacus' PRV accountant, if it is installed.
        measured: the lower bound on ε.
        caught: whether it exceeds the claim.
    """

    n: int
    f: int
    t: int
    multiplier: float
    rate: float
    rounds: int
    noise: str
    canaries: int
    claimed: float
    opacus: float | None
    measured: float
    caught: bool


@app.command("privacy-audit")
def privacy_audit(
    seed: Annotated[int, typer.Option(min=0, help="Of the canaries, the samples, the noise and the masks.")] = 0,
    repeats: Repeats = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """A lower bound on ε of shared noise by canaries, compared with the claimed ε and with Opacus' accountant."""
    torch.set_num_threads(1)
    cases, canaries, runs = (QUICK_CASES, QUICK_CANARIES, QUICK_RUNS) if quick else (CASES, CANARIES, RUNS)
    rows = _measure(cases, canaries, repeats or runs, seed)
    report(rows, as_json, f"ε at δ = {DELTA:g}: claimed, and measured from below with {CONFIDENCE:.0%} confidence")


def lower_bound(present: NDArray[np.float64], absent: NDArray[np.float64]) -> float:
    """Of ε, from the scores of some hundred canaries or more, with and without a gradient."""
    freedom = len(present) + len(absent) - 2
    deviation = math.sqrt((len(present) * present.var() + len(absent) * absent.var()) / freedom)
    if not deviation:
        return math.inf if present.mean() > absent.mean() else 0.0
    mu = (present.mean() - absent.mean()) / deviation
    error = math.sqrt(1 / len(present) + 1 / len(absent) + mu**2 / (2 * freedom))
    return gaussian_epsilon(mu - ndtri(CONFIDENCE) * error)


def gaussian_epsilon(mu: float) -> float:
    """ε of two normal distributions that lie μ deviations apart. It does not use the accountant under audit."""

    def excess(epsilon: float) -> float:
        return float(ndtr(mu / 2 - epsilon / mu) - math.exp(epsilon + log_ndtr(-mu / 2 - epsilon / mu)) - DELTA)

    return float(brentq(excess, 0, mu * (mu / 2 + 10))) if mu > 0 and excess(0) > 0 else 0.0


def _measure(cases: Sequence[Case], canaries: int, runs: int, seed: int) -> Iterator[Row]:
    audits = [(case, noise) for case in cases for noise in ("whole", "half")]
    for case, noise in tracked(audits, lambda audit: f"{audit[0].n} members, {audit[1]} noise"):
        training, random = _training(case, canaries), Random(f"{seed} {case} {noise}")
        budget = plan_budget(training, case.rounds, canaries)
        scheme = NoisyScheme(case.n, case.f, case.t, canaries, training.noise)
        present = np.array([[random.random() < 0.5 for _ in range(canaries)] for _ in range(runs)])
        scores = np.zeros(present.shape)
        for chosen, total in zip(present, scores, strict=True):
            site = _site(training, budget, chosen, random)
            network = _Network(scheme, _HalfNoise if noise == "half" else MaskingMember, random)
            for step in range(case.rounds):
                total += network.view(step, site.descent(step, site.vector).numpy())
        claimed, measured = budget.spent(case.rounds), lower_bound(scores[present], scores[~present])
        terms = case.multiplier, budget.each.sample_rate, case.rounds, noise, present.size
        yield Row(case.n, case.f, case.t, *terms, claimed, _by_opacus(budget.each), measured, measured > claimed)


def _training(case: Case, canaries: int) -> Training:
    """G is the length of all canaries together. A shorter one would shrink them, and make the audit lenient."""
    return Training(
        steps=case.rounds,
        local_batch=canaries,
        momentum=0.0,
        lr=1.0,
        privacy=case.epsilon,
        delta=DELTA,
        noise_multiplier=case.multiplier,
        clip_samples=_CLIP_SAMPLES,
        clip=_CLIP_SAMPLES / math.sqrt(canaries),
    )


def _site(training: Training, budget: Budget, present: NDArray[np.bool_], random: Random) -> Trainer:
    """Sample k pulls parameter k up, at any model, or has no gradient."""

    def loss(outputs: Tensor, lengths: Tensor) -> Tensor:
        return -(outputs[:, 0] * lengths).mean()

    size = len(present)
    data, test = (torch.eye(size), _CANARY_LENGTH * torch.from_numpy(present)), (torch.ones(1, size), torch.ones(1))
    task = make_task("canaries", lambda: nn.Linear(size, 1, bias=False), data, loss, test=test)
    private = PrivateSums(budget, random.randbytes(SECRET_BYTES))
    return Trainer(task, torch.arange(size), 0, 0, training, device="cpu", private=private)


class _HalfNoise(MaskingMember):
    """A faulty member, which the audit must catch. Its proofs hold."""

    def integers(self, update: Vector, bound: float) -> NDArray[np.int32]:
        assert isinstance(self.scheme, NoisyScheme)
        noise = super().integers(update, bound)[self.scheme.noise]
        return with_noise(self.scheme, update, np.rint(noise / 2).astype(np.int32))


class _Network:
    """The first member is the audited site. The colluders know the data of all others, whose gradients are so zero."""

    def __init__(self, scheme: NoisyScheme, honest: type[MaskingMember], random: Random) -> None:
        network, *secrets = (random.randbytes(32) for _ in range(1 + scheme.n))
        keys = [NodeKey.of_seed(secret).public_key for secret in secrets]
        members = [
            honest(scheme, network, PeerId(me), secret, keys, random.randbytes) for me, secret in enumerate(secrets)
        ]
        self._scheme, decided = scheme, members[: scheme.n - scheme.f]
        # Not by the scheme's own count of the hidden shares, which is under audit.
        self._honest, self._colluders = decided[: -scheme.f - scheme.t], decided[-scheme.t :]
        self._noiseless = decided[-scheme.f - scheme.t : -scheme.t]

    def view(self, step: int, descent: Vector) -> NDArray[np.int64]:
        """The sum that a colluder opens, without the colluders' own noise."""
        scheme, zero = self._scheme, np.zeros_like(descent)
        sent = {each.me: each.masked(step, zero if each.me else descent, 0.0) for each in self._honest}
        known = {each.me: with_noise(scheme, zero, zero.astype(np.int32)) for each in self._noiseless}
        known |= {each.me: each.integers(zero, 0.0) for each in self._colluders}
        for each in (*self._noiseless, *self._colluders):
            place = each.place(step, each.me)
            sent[each.me] = mask(scheme, place, known[each.me], each.public_keys, random=each.random)

        viewer, others = self._colluders[0], self._honest[: scheme.t + 1]
        payloads = {int(origin): Payload(scheme, viewer.place(step, origin), data) for origin, data in sent.items()}
        own = {origin: each.own_seeds(viewer.me, viewer.secret) for origin, each in payloads.items()}
        seeds = {
            origin: {index: seed for other in others for index, seed in each.own_seeds(other.me, other.secret).items()}
            for origin, each in payloads.items()
        }
        shares = (coin.share(payloads, seeds, index) for index in range(len(scheme.sets)))
        tossed = coin.toss(shares, map(digest_of, sent.values()))
        opening = Opening(payloads, tossed)
        opening.add_own(own, scheme.held_by(viewer.me))
        for index in scheme.lacked_by(viewer.me):
            opening.add(index, piece(payloads, seeds, index, tossed))
        rest = opening.result().integers.astype(np.int64)
        for origin, x in known.items():
            rest -= coin.Turn(scheme, tossed, payloads[origin].place).fold(x).view(np.int32)
        return rest


@cache
def _by_opacus(spent: Spending) -> float | None:
    try:
        accountant = importlib.import_module("opacus.accountants").PRVAccountant()
    except ImportError:
        return None
    accountant.history = [(spent.noise_multiplier, spent.sample_rate, spent.sums)]
    with warnings.catch_warnings(action="ignore"):  # of the logarithm of 1 − q, and of the orders that size its grid
        return float(accountant.get_epsilon(DELTA, eps_error=1e-3))
