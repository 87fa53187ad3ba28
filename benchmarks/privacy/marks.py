"""Whether the opened sums of secure aggregation show which site has a word.

Five sites train a bag-of-words classifier with Adam on generated texts, and each has 20 words of its own. The attacker
is site 0, and sees only the integer sums of five rounds. It guesses the site of each of the other 80 words. It is told
the sites of the 79 others, so it can learn any mark that a site's words share. Chance is 20.
"""

import copy
import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.app import AsJson, Quick, app, report, tracked
from p2pnode.masking.opening import Sum
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import VOTES, Scheme

SITES, OWN_WORDS, COMMON_WORDS, WIDTH, CLASSES, ROUNDS = 5, 20, 200, 16, 4, 5
SEEDS, QUICK_SEEDS = 10, 1
PRIMES = (2, 3, 5, 7, 11)


@dataclass(frozen=True)
class Sites:
    """How the sites differ. `absent` is a round and a site; `factors` multiply the rounded integers."""

    steps: tuple[int, ...] = (10,) * SITES
    batches: tuple[int, ...] = (16,) * SITES
    absent: tuple[int, int] | None = None
    factors: tuple[int, ...] = (1,) * SITES


CASES = {
    "alike": Sites(),
    "batches of 4 to 64": Sites(batches=(16, 4, 8, 32, 64)),
    "3 to 10 local steps": Sites(steps=(10, 3, 5, 7, 10)),
    "one misses a round": Sites(absent=(2, 2)),
    "control: weights after rounding": Sites(factors=PRIMES),
}


@dataclass(frozen=True, slots=True)
class Row:
    """Right guesses of 80, as means over the seeds: by which primes divide a word's entries, and by their sizes."""

    sites: str
    by_divisors: float
    by_sizes: float


@app.command("marks-in-sums")
def marks(quick: Quick = False, as_json: AsJson = False) -> None:
    """How often the sums of secure aggregation show which site has a word."""
    report(_measure(QUICK_SEEDS if quick else SEEDS), as_json, "Words traced to their site, of 80; chance is 20")


def _measure(seeds: int) -> Iterator[Row]:
    for name in tracked(list(CASES)):
        runs = [_opened_words(CASES[name], seed) for seed in range(seeds)]
        divisors = (np.stack([(sums % prime == 0).all((0, 2)) for prime in PRIMES], 1) for sums in runs)
        sizes = (np.log1p(np.abs(sums).mean(2).T) for sums in runs)
        yield Row(name, *(statistics.fmean(map(_right_guesses, features)) for features in (divisors, sizes)))


def _right_guesses(features: NDArray[Any]) -> int:
    """Guess for each word, (80, k), the site whose other words have the nearest mean."""
    points = (features - features.mean(0)) / (features.std(0) + 1e-9)
    site_of = np.arange(len(points)) // OWN_WORDS
    right = 0
    for word, point in enumerate(points):
        others = np.arange(len(points)) != word
        means = [points[others & (site_of == site)].mean(0) for site in range(SITES - 1)]
        right += int(np.argmin(np.square(means - point).sum(1)) == site_of[word])
    return right


def _opened_words(sites: Sites, seed: int) -> NDArray[np.int32]:
    """(rounds, 80, width): the entries of the other sites' own words in each sum. Masks cancel, so none are drawn."""
    import torch
    from torch.nn.utils import parameters_to_vector, vector_to_parameters

    torch.manual_seed(seed)
    words = SITES * OWN_WORDS + COMMON_WORDS
    first = torch.nn.Sequential(torch.nn.EmbeddingBag(words, WIDTH), torch.nn.Linear(WIDTH, CLASSES))
    models = [copy.deepcopy(first) for _ in range(SITES)]
    optimizers = [torch.optim.Adam(model.parameters(), 0.01) for model in models]
    common = parameters_to_vector(first.parameters()).detach()
    scheme, random, bound, opened = Scheme(SITES, 1, 1, len(common)), Random(seed).randbytes, 0.0, []

    def update(site: int) -> NDArray[np.float32]:
        model, optimizer, batch = models[site], optimizers[site], sites.batches[site]
        vector_to_parameters(common.clone(), model.parameters())
        for _ in range(sites.steps[site]):
            labels = torch.randint(CLASSES, (batch, 1))
            own = site * OWN_WORDS + torch.randint(OWN_WORDS, (batch, 1))
            shared = SITES * OWN_WORDS + CLASSES * torch.randint(COMMON_WORDS // CLASSES, (batch, 8)) + labels
            torch.autograd.backward(torch.nn.functional.cross_entropy(model(torch.cat([own, shared], 1)), labels[:, 0]))
            optimizer.step()
            optimizer.zero_grad()
        return (parameters_to_vector(model.parameters()).detach() - common).numpy()

    for step in range(ROUNDS):
        present = [site for site in range(SITES) if (step, site) != sites.absent]
        xs = np.stack([rounded(scheme, update(site), bound, random) for site in present])
        total = xs.sum(0, np.int32)
        result = Sum(scheme, len(present), total[:VOTES].tolist(), total[scheme.update])
        common += torch.from_numpy(result.mean(bound))
        bound = result.next_bound(result.usual_length(bound))
        seen = np.array(sites.factors)[present] @ xs[:, scheme.update]
        opened.append(seen[: words * WIDTH].reshape(words, WIDTH)[OWN_WORDS : SITES * OWN_WORDS])
    return np.stack(opened)
