r"""Banking77's first 30 intents: a linear head on the fixed sentence embeddings of all-MiniLM-L6-v2.

    p2pnode simulate --train --recipe consensus --task examples/banking77_head.py:task --data-dir data/banking77 \
      --nodes 5 --alpha 0.1 --balance --attack ipm=search --steps 50 --schedule random --seeds 1

It needs the extra `transformers`, and the folder that `banking77.py` describes.
"""

import csv
import json
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

import p2pnode

MODEL, WIDTH, INTENTS = "sentence-transformers/all-MiniLM-L6-v2", 384, 30


@torch.no_grad()
def embedded(name: str, folder: Path) -> tuple[Tensor, Tensor]:
    from transformers import AutoModel, AutoTokenizer

    tokenizer, model = AutoTokenizer.from_pretrained(MODEL), AutoModel.from_pretrained(MODEL).eval()
    intents = json.loads(Path(folder, "categories.json").read_bytes())[:INTENTS]
    with Path(folder, name).open(newline="", encoding="utf-8") as file:
        rows = sorted(
            (row for row in csv.DictReader(file) if row["category"] in intents), key=lambda row: len(row["text"])
        )
    parts = []
    for at in range(0, len(rows), 64):
        texts = [row["text"] for row in rows[at : at + 64]]
        batch = tokenizer(texts, padding=True, truncation=True, max_length=24, return_tensors="pt")
        mask = batch["attention_mask"][..., None]
        parts.append((model(**batch).last_hidden_state * mask).sum(1) / mask.sum(1))
    return torch.cat(parts), torch.tensor([intents.index(row["category"]) for row in rows])


def head() -> nn.Module:
    return nn.Linear(WIDTH, INTENTS)


task = p2pnode.task(
    head,
    partial(embedded, "train.csv"),
    nn.functional.cross_entropy,
    test=partial(embedded, "test.csv"),
    steps=50,
    lr=0.02,
)
