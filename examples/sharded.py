"""Train all weights of SmolLM2-135M on a text. Under torchrun, FSDP2 shards them over a site's GPUs or processes.

    p2pnode init net --address a=HOST:7000 --address b=HOST:7001 --steps 4 -- python examples/sharded.py input.txt
    P2PNODE_HOME=net/a torchrun --standalone --nproc-per-node 2 examples/sharded.py input.txt
    P2PNODE_HOME=net/b python examples/sharded.py other.txt
    p2pnode export net/a model/

It needs the extra `transformers`, and any long text at each site. `from_pretrained` loads the exported folder.
"""

import argparse
import os
from pathlib import Path

import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import p2pnode

parser = argparse.ArgumentParser()
parser.add_argument("text", type=Path)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--tokens", type=int, default=64)
parser.add_argument("--batch", type=int, default=2, help="of each rank")
options = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
model = AutoModelForCausalLM.from_pretrained(options.model).float().train()
if distributed.is_torchelastic_launched():
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    mesh = init_device_mesh(device, (int(os.environ["WORLD_SIZE"]),))
    for part in (*model.model.layers, model):
        fully_shard(part, mesh=mesh)
    torch.manual_seed(distributed.get_rank())  # each rank draws other passages
else:
    model.to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

ids = AutoTokenizer.from_pretrained(options.model)(options.text.read_text(encoding="utf-8"), verbose=False).input_ids
passages = torch.tensor(ids, device=device).unfold(0, options.tokens, options.tokens)
train, test = passages[:-8], passages[-8:]
loader = DataLoader(train[p2pnode.shard(len(train))], options.batch, shuffle=True)


def evaluate(model: nn.Module) -> dict[str, torch.Tensor]:
    """Score a model on the held-out passages. All ranks take part in each pass."""
    loss = model(test, labels=test).loss
    if not distributed.is_initialized() or distributed.get_rank() == 0:
        print(f"held-out loss {loss:.3f}", flush=True)
    return {"loss": loss}


with p2pnode.attach(model, optimizer, evaluate=evaluate) as network:
    while not network.finished:
        batch = next(iter(loader))
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

if distributed.is_initialized():
    distributed.destroy_process_group()
