"""Teach distilgpt2 the style of a text with LoRA, at four sites, one of them Byzantine. Only adapters are exchanged.

    p2pnode testnet --nodes 4 --attack sign-flip --steps 4 --out runs/lora -- python examples/lora.py input.txt
    p2pnode export runs/lora/node0 adapter/

It needs the extra `transformers`, and any long text, such as data/tinyshakespeare/input.txt of
https://github.com/karpathy/char-rnn. `PeftModel.from_pretrained` loads the exported folder.
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import p2pnode

parser = argparse.ArgumentParser()
parser.add_argument("text", type=Path)
parser.add_argument("--model", default="distilbert/distilgpt2")
parser.add_argument("--tokens", type=int, default=32)
parser.add_argument("--batch", type=int, default=2)
options = parser.parse_args()

torch.manual_seed(0)
device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
ids = AutoTokenizer.from_pretrained(options.model)(options.text.read_text(encoding="utf-8"), verbose=False).input_ids
passages = torch.tensor(ids, device=device).unfold(0, options.tokens, options.tokens)
train, test = passages[:-16], passages[-16:]
loader = DataLoader(train[p2pnode.shard(len(train))], options.batch, shuffle=True)  # a real site has its own text

base = AutoModelForCausalLM.from_pretrained(options.model)
model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32)).to(device).train()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)

with p2pnode.attach(model, optimizer) as network:
    while not network.finished:
        batch = next(iter(loader))
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

with torch.no_grad():
    loss = torch.stack([model.eval()(batch, labels=batch).loss for batch in test.split(2)]).mean()
network.report(loss=loss, perplexity=loss.exp())
