"""Fine-tune all-MiniLM-L6-v2 on questions to a bank with `transformers.Trainer`, at five sites, one of them Byzantine.

    p2pnode testnet --nodes 5 --alpha 0.5 --attack sign-flip -- python examples/banking77.py data/banking77

With `--balance` after the folder, each site corrects for its skew of intents, and most attacks cost less.

It needs the extra `transformers`. The folder has train.csv, test.csv and categories.json of Banking77, from
https://github.com/PolyAI-LDN/task-specific-datasets (CC BY 4.0; Casanueva et al., arXiv 2003.04807).
"""

import argparse
import csv
import json
from pathlib import Path

from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments, set_seed

import p2pnode
from p2pnode.integrations.transformers import P2PNodeCallback

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
parser.add_argument("--intents", type=int, default=20)
parser.add_argument("--steps", type=int, default=120)
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--lr", type=float, default=2e-4)
parser.add_argument("--frozen", type=int, help="keep the embeddings and so many of the six layers fixed")
parser.add_argument("--balance", action="store_true")
parser.add_argument("--bf16", action="store_true")
parser.add_argument("--cpu", action="store_true")


def make_trainer(options: argparse.Namespace) -> Trainer:
    """An ordinary trainer, with all the data."""
    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    intents = json.loads((options.folder / "categories.json").read_bytes())[: options.intents]

    def questions(name: str) -> list[dict[str, object]]:
        with (options.folder / name).open(newline="", encoding="utf-8") as file:
            return [
                {**tokenizer(row["text"], truncation=True, max_length=20), "labels": intents.index(row["category"])}
                for row in csv.DictReader(file)
                if row["category"] in intents
            ]

    model = AutoModelForSequenceClassification.from_pretrained(options.model, num_labels=len(intents))
    if options.frozen is not None:
        model.base_model.embeddings.requires_grad_(False)
        model.base_model.encoder.layer[: options.frozen].requires_grad_(False)
    return Trainer(
        model,
        TrainingArguments(
            "runs/trainer",
            max_steps=options.steps,
            per_device_train_batch_size=options.batch,
            per_device_eval_batch_size=64,
            learning_rate=options.lr,
            bf16=options.bf16,
            use_cpu=options.cpu,
            save_strategy="no",
        ),
        train_dataset=questions("train.csv"),
        eval_dataset=questions("test.csv"),
        processing_class=tokenizer,
        compute_metrics=lambda seen: {"accuracy": (seen.predictions.argmax(1) == seen.label_ids).mean()},
    )


if __name__ == "__main__":
    options = parser.parse_args()
    trainer = make_trainer(options)
    data = trainer.train_dataset  # a real site loads only its own
    trainer.train_dataset = [data[i] for i in p2pnode.shard([sample["labels"] for sample in data])]
    if options.balance:  # Trainer takes no sampler, so all samples are drawn beforehand
        own = trainer.train_dataset
        labels, draws = [sample["labels"] for sample in own], options.steps * options.batch
        sampler, trainer.compute_loss_func = p2pnode.balance(labels, draws=draws)
        trainer.train_dataset = [own[i] for i in sampler]
    trainer.add_callback(P2PNodeCallback())
    trainer.train()
    print(trainer.evaluate())
