"""The training script of each real node of a workload. It writes the final model's score and loss into its home.

The arguments are the workload, the folder of the data sets, the seed, and the numbers of sites and steps.
"""

import os
import sys
from dataclasses import replace
from pathlib import Path

import torch

import p2pnode
from benchmarks.quality.training import Site, prepare
from p2pnode.loop import environment

SCORE = "score.txt"


def main(name: str, data: Path, seed: int, sites: int, steps: int) -> None:
    torch.set_num_threads(1)
    work, model = prepare(name, data, seed, sites)
    site = Site(replace(work, steps=steps), model, [int(os.environ.get(environment.INDEX, 0))], seed)
    with p2pnode.attach(site.model, site.optimizer, copies=[]):
        site.train(steps)
    figures = f"{work.score(site.model)} {work.test_loss(site.model)}"
    Path(os.environ[environment.HOME], SCORE).write_text(figures, encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), *map(int, sys.argv[3:]))
