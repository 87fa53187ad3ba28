"""A user's task and training script, which misbehave as the file `story.json` beside their copy says.

`python program.py fit` and `python program.py attach` train in the home that `P2PNODE_HOME` names.
"""

import atexit
import json
import logging
import multiprocessing
import os
import signal
import sqlite3
import sys
import threading
import time
import warnings
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset

import p2pnode
from p2pnode.monitoring import activity
from p2pnode.system import forced_exit

FOLDER = Path(__file__).resolve().parent
STORY = json.loads((FOLDER / "story.json").read_text())
STEPS, BATCH, TROUBLE_AT = 40, 16, 12
X = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))


def chatter(step):
    text = f"step {step} " + "." * 4000
    match STORY["chatter"]:
        case "prints":
            print(text, flush=True)
        case "warnings":
            warnings.warn(text, stacklevel=1)
        case "logging":
            logging.getLogger("program").warning(text)
        case "progress":
            sys.stderr.write(f"\r{text}")
            sys.stderr.flush()


def hang():
    (FOLDER / "hangs").touch()
    match STORY["hang"]:
        case "sleeps":
            time.sleep(3600)
        case "spins":
            while True:
                pass
        case "compiled":  # This call runs no handler of a signal.
            holder, waiter = (sqlite3.connect(FOLDER / "locked.db", timeout=3600) for _ in range(2))
            holder.execute("begin exclusive")
            waiter.execute("begin exclusive")


def trouble():
    match STORY["trouble"]:
        case "directory":
            os.chdir(FOLDER / "elsewhere")
        case "thread":
            threading.Thread(target=time.sleep, args=(3600,), daemon=False).start()
        case "exit handler":
            atexit.register(time.sleep, 3600)
        case "worker killed" | "worker suspended":
            for worker in multiprocessing.active_children()[:1]:
                os.kill(worker.pid, signal.SIGKILL if "killed" in STORY["trouble"] else signal.SIGSTOP)


class Rows(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        is_due = Net.calls > TROUBLE_AT or STORY["trouble"] == "at the start"
        if STORY["hang"] and is_due and (FOLDER / "begun").exists():
            hang()
        return X[index], int(X[index, 0] > 0)


class Net(torch.nn.Linear):
    calls = 0

    def __init__(self):
        super().__init__(4, 2)

    def forward(self, features):
        Net.calls += 1
        if (FOLDER / "begun").exists():
            chatter(Net.calls)
            if Net.calls == TROUBLE_AT:
                trouble()
        return super().forward(features)


def loader():
    return DataLoader(Rows(), BATCH, num_workers=2 * STORY["trouble"].startswith("worker"))


task = p2pnode.task(Net, loader, cross_entropy, test=(X, (X[:, 0] > 0).long()), name="story")

if STORY.get("impatient"):
    forced_exit.HUNG_S = activity.HUNG_S = activity._HUNG_FACTOR = 0

if STORY["trouble"] == "early directory" and (FOLDER / "begun").exists():
    os.chdir(FOLDER / "elsewhere")

if __name__ == "__main__":
    logging.basicConfig(stream=sys.stdout)
    model = Net()
    if sys.argv[1] == "fit":
        p2pnode.fit(model, loader(), cross_entropy, os.environ["P2PNODE_HOME"], console=STORY["console"])
    else:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with p2pnode.attach(model, optimizer, steps=STEPS, console=STORY["console"]):
            for _, (features, labels) in zip(range(STEPS), (each for _ in range(9) for each in loader()), strict=False):
                cross_entropy(model(features), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
