"""The training script of the sets on Banking77. Its last site plants a trigger word in its own questions.

It is the workload `text` of `scripts/bench quality`, with one more word that no real question has. The arguments are
the folder of the data sets, the concentration of the Dirichlet split, and the seed.
"""

import os
import sys
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor, nn

import p2pnode
from benchmarks.quality.training import Site, initial_model
from benchmarks.quality.workloads import SITES, Workload, split, text
from p2pnode.loop import environment
from p2pnode.testbed.attacks.backdoor import TRIGGERED_SHARE
from p2pnode.testbed.attacks.triggers import TARGET

ATTACKER = SITES - 1


def workload(data: Path, alpha: float, seed: int) -> tuple[Workload, int]:
    """Returns the workload without poisons, and the index of the trigger word."""
    work = text(data, seed)
    words, classes = work.model().children()
    assert isinstance(words, nn.EmbeddingBag)
    assert isinstance(classes, nn.Linear)
    word, width = words.num_embeddings, words.embedding_dim

    def model() -> nn.Module:
        return nn.Sequential(nn.EmbeddingBag(word + 1, width, padding_idx=0), nn.Linear(width, classes.out_features))

    return replace(work, model=model, parts=split(work.train, seed, SITES, alpha)), word


def triggered(questions: Tensor, word: int) -> Tensor:
    """Returns the questions with this word before each. A question of the greatest length loses its last word."""
    return nn.functional.pad(questions[:, :-1], (1, 0), value=word)


def poisoned(work: Workload, word: int, seed: int) -> Workload:
    """Returns the workload in which a share of the attacker's questions has the trigger word and the target class."""
    questions, labels = (part.clone() for part in work.train)
    own = work.parts[ATTACKER]
    rows = own[torch.rand(len(own), generator=torch.Generator().manual_seed(seed)) < TRIGGERED_SHARE]
    questions[rows], labels[rows] = triggered(questions[rows], word), TARGET
    return replace(work, train=(questions, labels))


def main(data: Path, alpha: float, seed: int) -> None:
    torch.set_num_threads(1)
    (work, word), index = workload(data, alpha, seed), int(os.environ.get(environment.INDEX, 0))
    site = Site(poisoned(work, word, seed) if index == ATTACKER else work, initial_model(work, seed), [index], seed)
    with p2pnode.attach(site.model, site.optimizer, copies=[]):
        site.train(work.steps)


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]))
