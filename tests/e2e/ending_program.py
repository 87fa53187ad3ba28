"""A task or script that ends as `plan.json` in its folder says. Its argument is the way in which it trains."""

import atexit
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import p2pnode

STEPS = 120
HOME = Path("net/a")
PLAN = json.loads(Path("plan.json").read_text())
BATCHES = [0]

if PLAN:
    (HOME / "admin").unlink(missing_ok=True)  # A killed node has left it.


def meet(moment):
    if PLAN.get("moment") != moment:
        return
    match ending := PLAN["ending"]:
        case "exception":
            raise KeyError("no such image")
        case "exit 0" | "exit 3":
            sys.exit(int(ending[-1]))
        case "exit 0 when stopped":  # as Lightning does
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
            os.kill(int((HOME / "script.pid").read_text()), signal.SIGTERM)
            time.sleep(60)
        case "power cut":
            if PLAN["supervised"]:
                os.kill(int((HOME / "script.pid").read_text()), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)
        case _:
            os.kill(os.getpid(), signal.Signals[ending])
            time.sleep(0.1)


def loss(outputs, labels):
    if (HOME / "admin").exists() and torch.is_grad_enabled():
        BATCHES[0] += 1
        if BATCHES[0] == 4:
            meet("in")
    return torch.nn.functional.cross_entropy(outputs, labels)


def net():
    return torch.nn.Linear(2, 2)


def by_fit():
    if not p2pnode.fit(net(), DATA, loss, HOME).finished:
        sys.exit(143)


def by_attach():
    optimizer = torch.optim.SGD((model := net()).parameters(), 0.05)
    with p2pnode.attach(model, optimizer, steps=STEPS):
        for _ in range(STEPS):
            loss(model(DATA[0]), DATA[1]).backward()
            optimizer.step()
            optimizer.zero_grad()


def by_lightning():
    import lightning

    from p2pnode.integrations.lightning import P2PNodeCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net()

        def training_step(self, batch):
            return loss(self.net(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cpu", callbacks=[P2PNodeCallback()], **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*DATA), 8))


def by_transformers():
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Module(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net()

        def forward(self, features, labels):
            return {"loss": loss(self.net(features), labels)}

    options = TrainingArguments("out", max_steps=STEPS, use_cpu=True, report_to=[], save_strategy="no")
    rows = [{"features": row, "labels": label} for row, label in zip(*DATA, strict=True)]
    Trainer(Module(), options, train_dataset=rows, callbacks=[P2PNodeCallback()]).train()


torch.manual_seed(0)
DATA = (features := torch.randn(64, 2)), (features[:, 0] > 0).long()
meet("before")
if __name__ == "__main__":
    globals()[f"by_{sys.argv[1]}"]()
    meet("after")
    Path("saved.txt").write_text(str(time.time()))
else:
    task = p2pnode.task(net, DATA, loss, steps=STEPS // 2)
    atexit.register(meet, "after")
