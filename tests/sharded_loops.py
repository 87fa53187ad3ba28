"""A training script that may shard its model by FSDP2. Sharded or not, it takes the same steps."""

import logging
import os
import random
import signal
import threading
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from unittest.mock import patch

import torch
from torch import distributed, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

import p2pnode
from p2pnode.loop.distributed import gathering
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.site import Position, State
from p2pnode.loop.weights import snapshot
from p2pnode.loop.weights.live_model import LiveModel, checksum
from p2pnode.training.parameters import tensors
from p2pnode.training.parameters.sharded import groups_of, is_sharded

PARTS = 4
"""Of each batch. The ranks share them out."""


class Layer(nn.Module):
    def __init__(self, inputs, outputs, lora, seed):
        super().__init__()
        torch.manual_seed(inputs + (0 if lora else seed))  # a frozen base is the same at all sites
        self.base = nn.Linear(inputs, outputs).requires_grad_(not lora)
        torch.manual_seed(outputs + seed)
        self.adapter = nn.Sequential(nn.Linear(inputs, 3, bias=False), nn.Linear(3, outputs, bias=False))

    def forward(self, x):
        return torch.tanh(self.base(x) + self.adapter(x))


@dataclass(frozen=True)
class Script:
    """The layers have odd numbers of rows, and one has a single row, so shards are unequal or empty."""

    seed: int = 0
    lora: bool = False
    mesh: tuple = ()
    whole_layers: bool = False
    """Only the root is sharded, and stays gathered after a pass."""
    checkpointed: bool = False
    mixed: bool = False
    dies: tuple | None = None
    """The rank that is killed, and at which step."""
    scores: bool = False
    options: dict = field(default_factory=dict)

    def model(self):
        model = nn.Sequential(*(Layer(*size, self.lora, self.seed) for size in ((16, 33), (33, 17), (17, 1))))
        if self.checkpointed:
            model[1] = checkpoint_wrapper(model[1])
        if self.mesh:
            mesh = init_device_mesh("cpu", self.mesh, mesh_dim_names=("replicas", "shards")[-len(self.mesh) :])
            policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32) if self.mixed else MixedPrecisionPolicy()
            for part in (model,) if self.whole_layers else (*model, model):
                fully_shard(part, mesh=mesh, mp_policy=policy)
                part.set_force_sum_reduction_for_comms(True)  # in an older torch, gloo sums when asked for the mean
        return model

    def run(self, home):
        """Returns the weights at the end, and the losses of the common model in the middle of each round."""
        gathering.PIECE, snapshot.FILE_BYTES_MIN = (100, 0) if self.mesh else (gathering.PIECE, snapshot.FILE_BYTES_MIN)
        model, draws, seen = self.model(), torch.Generator().manual_seed(self.seed), []
        rank, count = (distributed.get_rank(), distributed.get_world_size()) if self.mesh else (0, 1)
        optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], lr=0.1, momentum=0.5)
        held_out = torch.randn(32, 16, generator=draws)

        def loss(x):
            return nn.functional.mse_loss(model(x).float(), torch.tanh(x[:, :3].sum(-1, keepdim=True)))

        def score(_):
            scored.append(float(loss(held_out)))
            return {"loss": scored[-1]}

        scored, evaluate = [], score if self.scores else None
        with p2pnode.attach(model, optimizer, home.path, evaluate=evaluate, **self.options) as network:
            first, step = network.round, 0
            while not network.finished:
                if self.dies == (rank, step := step + 1):
                    os.kill(os.getpid(), signal.SIGKILL)
                loss(torch.randn(PARTS, 8, 16, generator=draws)[rank::count].flatten(0, 1)).backward()
                optimizer.step()
                optimizer.zero_grad()
                if step % 4 == 2:
                    with torch.no_grad():
                        with network.common_model():
                            seen.append(float(loss(held_out)))
                        loss(held_out) if self.mesh else None
        with torch.no_grad():
            last = float(loss(held_out))
        final = {name: each.full_tensor() if is_sharded(each) else each for name, each in model.state_dict().items()}
        return {
            "first": first,
            "seen": [*seen, last],
            "scored": scored,
            "final": {name: each.numpy() for name, each in final.items()},
        }


def attach_unevenly(home):
    """Each rank shards its model over itself alone, as a pipeline's stage does."""
    model = Script().model()
    fully_shard(model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("stages", "shards"))["shards"])
    with p2pnode.attach(model, None, home.path):
        pass


def gather_random_layouts(seeds):
    """Rank 0 reads and writes weights of random shapes and placements. Torch's own gathering is the reference."""
    ranks, meshes = Ranks(), [init_device_mesh("cpu", shape) for shape in ((4,), (2, 2), (1, 4), (4, 1))]
    for seed in seeds:
        draw, model, wholes = random.Random(seed), nn.ParameterList(), []
        torch.manual_seed(seed)
        gathering.PIECE = draw.choice([1, 7, 2**20])
        for _ in range(3):
            shape, mesh = [draw.randint(0, 7) for _ in range(draw.randint(0, 3))], draw.choice(meshes)
            placements = [draw.choice([Replicate(), *map(Shard, range(len(shape)))]) for _ in mesh.shape]
            wholes.append(torch.randn(shape).to(draw.choice([torch.float32, torch.bfloat16, torch.float64])))
            spread = distribute_tensor(wholes[-1].clone(), mesh, placements, src_data_rank=None)
            model.append(nn.Parameter(draw.choice([spread, spread, wholes[-1].clone()])))
        live = LiveModel(model)
        live.shards.connect(ranks)
        before, vector = torch.cat([each.float().flatten() for each in wholes]), torch.randn(live.length)
        if ranks.leads:
            with live.shards.opened():
                assert live.read().equal(before), seed
                assert all(map(tensors.same, model, wholes)), seed
                live.write(vector)
                live.add_difference(vector, moved := torch.zeros(live.length), 0)
                assert not moved.any(), seed
            ranks.numbers(*Position(State.TRAINS))
        while not ranks.leads and Position(*ranks.numbers(*Position(0))).state == State.SHARDS:
            live.shards.serve()
        ranks.tensors(live.changing)
        assert all(map(live.as_parameters(vector).matches, range(3))), seed
        for weight, values in zip(model, vector.split([each.numel() for each in model]), strict=True):
            if weight.numel():  # Torch cannot gather every tensor without elements.
                whole = weight.full_tensor() if is_sharded(weight) else weight
                assert whole.flatten().equal(values.to(whole.dtype)), seed


def validate_undeclared(home):
    """Returns whether a named copy took the network's weights, and whether a validation changed the shards."""
    script = Script(seed=2, mesh=(2,))
    model, average = script.model(), script.model()
    optimizer, changed = torch.optim.SGD(model.parameters(), lr=0.1), False
    with p2pnode.attach(model, optimizer, home.path, copies=[average]) as network:
        follows = checksum(average.parameters()) == checksum(model.parameters())
        while not network.finished:
            for _ in range(3):
                model(torch.ones(2, 16)).sum().backward()
                optimizer.step()
            before = checksum(model.parameters())
            with torch.no_grad():
                model.eval()(torch.ones(2, 16))
            changed |= checksum(model.train().state_dict().values()) != before
    return follows, changed


def _step(model, optimizer):
    model(torch.ones(2, 16)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def look_after_unfinished_passes(home):
    """Returns outputs of the initial model: at the start, and as the common one after a prefetch and a failed pass."""
    model = Script(mesh=(2,), whole_layers=True).model()
    optimizer, output = torch.optim.SGD(model.parameters(), lr=0.1), torch.no_grad()(lambda x: float(model(x)))

    def fail():
        with suppress(RuntimeError):
            output(torch.ones(5))

    with p2pnode.attach(model, optimizer, home.path) as network:
        seen = [output(torch.ones(16))]
        for disturb in (lambda: model.unshard(async_op=True), fail):
            _step(model, optimizer)
            disturb()
            with network.common_model():
                seen.append(output(torch.ones(16)))
    return seen


def fit_a_probe_at_rank_0(home):
    """Returns whether the model is still gathered afterwards, as the validation has left it."""
    model, probe = Script(mesh=(2,), whole_layers=True).model(), nn.Linear(1, 1)
    with p2pnode.attach(model, optimizer := torch.optim.SGD(model.parameters(), lr=0.1), home.path):
        _step(model, optimizer)
        with torch.no_grad():
            features = model(torch.ones(2, 16))
        if distributed.get_rank() == 0:
            probe(features).sum().backward()
            torch.optim.SGD(probe.parameters(), lr=0.1).step()
        return not any(map(is_sharded, model.parameters()))


def fail_while_gathering(home):
    with patch.object(Ranks, "receive", side_effect=MemoryError) if distributed.get_rank() == 0 else nullcontext():
        Script(mesh=(2,)).run(home)


def count_waits_for_the_device():
    """Without and with pinned shards. Pinning needs a GPU, so the policy only claims it."""
    live, counts = LiveModel(model := Script(mesh=(1,), whole_layers=True).model()), []
    for pinned in (False, True):
        groups_of(model)[0].offload_policy = CPUOffloadPolicy(pinned)
        with patch.object(torch.cpu, "synchronize") as wait:
            live.shards.reshard()
        counts.append(wait.call_count)
    return counts


def evaluate_fails_at_rank_1(home):
    """Returns this rank's first warning."""
    model, said, late = Script(mesh=(2,)).model(), [], threading.Event()
    logging.getLogger("p2pnode").addFilter(lambda record: said.append(record.getMessage()) or late.set())

    def evaluate(model):
        if distributed.get_rank() == 1:
            patch("p2pnode.loop.distributed.ranks.LATE_S", 0).start()
            raise MemoryError
        return {"loss": model(torch.ones(1, 16))}

    threading.Thread(target=p2pnode.attach(model, None, home.path, evaluate=evaluate).__enter__, daemon=True).start()
    late.wait()
    return said
