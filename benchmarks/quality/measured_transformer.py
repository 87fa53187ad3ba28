"""The training script of each node in `scripts/bench weighting-cost`. It writes its `Meter` into its home.

The arguments are the number of parameters and the number of rounds.
"""

import os
import sys
import time
from math import sqrt
from pathlib import Path

import torch
from torch import nn

import p2pnode
from benchmarks.quality.workloads import AdamW
from benchmarks.support import memory
from benchmarks.support.measured_site import Meter
from p2pnode.config.site.home import Home
from p2pnode.loop import environment
from p2pnode.monitoring.client import node_status

METER = "meter.json"

BATCH, TOKENS, BLOCKS, HEADS = 2, 16, 6, 4

WORDS_PER_WIDTH = 64
"""The embedding table has this many rows for each of its columns, and so holds nearly half of the parameters."""


class Stopwatch:
    """Adds up the CPU seconds of the calling thread between each `start` and the next `stop`. Both may be hooks."""

    def __init__(self) -> None:
        self.seconds, self._began = 0.0, 0.0

    def start(self, *_: object) -> None:
        self._began = time.thread_time()

    def stop(self, *_: object) -> None:
        self.seconds += time.thread_time() - self._began


def encoder(parameters: int) -> tuple[nn.Module, int]:
    """Returns a transformer encoder of about so many parameters, shaped like MiniLM, and the size of its vocabulary."""
    width = HEADS * max(1, round(sqrt(parameters / (12 * BLOCKS + WORDS_PER_WIDTH)) / HEADS))
    words = WORDS_PER_WIDTH * width
    blocks = (nn.TransformerEncoderLayer(width, HEADS, 4 * width, 0.0, batch_first=True) for _ in range(BLOCKS))
    return nn.Sequential(nn.Embedding(words, width), *blocks, nn.Linear(width, 2)), words


def await_all_sites(home: Home, number: int) -> None:
    """Waits until all sites of the testnet have reached this round. By then this node has sent all earlier updates."""
    (home.path / f"round-{number}").touch()
    while len(list(home.path.parent.glob(f"*/round-{number}"))) < int(os.environ[environment.NODES]):
        time.sleep(0.05)


def main(parameters: int, rounds: int) -> None:
    torch.manual_seed(int(os.environ.get(environment.INDEX, 0)))
    (model, words), home = encoder(parameters), Home(Path(os.environ[environment.HOME]))
    optimizer, meter, own = AdamW(model.parameters(), lr=1e-4), Meter(), Stopwatch()
    sent, own_seconds, peaks = [], [], []
    with p2pnode.attach(model, optimizer) as network:
        # The node's hooks are global, so they run before the first of these and after the second.
        optimizer.register_step_pre_hook(own.start)
        optimizer.register_step_post_hook(own.stop)
        for number in range(rounds):
            if number in (1, rounds - 1):
                await_all_sites(home, number)
                sent.append(node_status(home)["bytes_sent"])
                own_seconds.append(own.seconds)
                peaks.append(memory.peak())
            if number == 1:
                memory.forget_peak()
            meter.mark()
            for _ in range(network.local_steps):
                own.start()
                optimizer.zero_grad()
                tokens = torch.randint(words, (BATCH, TOKENS))
                torch.autograd.backward(nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.flatten() % 2))
                own.stop()
                optimizer.step()
    meter.save(
        home.path / METER,
        peak=max(*peaks, memory.peak()),
        middle_peak=peaks[1],
        sent=(sent[1] - sent[0]) / (rounds - 2),
        own_s=(own_seconds[1] - own_seconds[0]) / (rounds - 2),
        parameters=sum(each.numel() for each in model.parameters()),
    )


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
