"""The training script of each node in `scripts/bench quality`. It writes the final model's score into its home.

The arguments are the workload, the folder of the data sets, the seed and the number of sites.
"""

import os
import sys
from pathlib import Path

import torch

import p2pnode
from benchmarks.quality.training import Site, prepare
from p2pnode.loop import environment

SCORE = "score.txt"


def main(name: str, data: Path, seed: int, sites: int) -> None:
    torch.set_num_threads(1)
    work, model = prepare(name, data, seed, sites)
    site = Site(work, model, [int(os.environ.get(environment.INDEX, 0))], seed)
    with p2pnode.attach(site.model, site.optimizer, copies=[]):
        site.train(work.steps)
    Path(os.environ[environment.HOME], SCORE).write_text(str(work.score(site.model)), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
