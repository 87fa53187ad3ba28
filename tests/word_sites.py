"""Sites that train word embeddings with Adam. Each has words that no other site uses, and some that all use."""

import copy
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.training.parameters.sharded import is_sharded
from tests.loopback import PATIENCE_S
from tests.loops import EXACT, homes_for

OWN, SHARED, SITES = 5, 3, 4

ADAM = partial(torch.optim.Adam, lr=0.01)


def word_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(SHARED + SITES * OWN, 6), nn.Flatten(), nn.Linear(18, 3))


def words_of(site):
    return slice(SHARED + site * OWN, SHARED + (site + 1) * OWN)


def samples(site, count, seed=0):
    """Each has a shared word and two of the site's own. The label follows from the last."""
    draws = torch.Generator().manual_seed(100 * seed + site)
    own = torch.randint(words_of(site).start, words_of(site).stop, (count, 2), generator=draws)
    return torch.cat([torch.randint(SHARED, (count, 1), generator=draws), own], 1), own[:, 1] % 3


def word_homes(folder, nodes=SITES, f=0, *, weighs=True, rounds=5, **recipe):
    recipe = {**EXACT, "patience": PATIENCE_S, "gradient_weighting": weighs, **recipe}
    return homes_for(word_model(), folder, nodes, f, rounds=rounds, **recipe)


def progress(state, site):
    """How far the rows of a site's own words have moved."""
    return float((torch.as_tensor(state["0.weight"]) - word_model()[0].weight.detach())[words_of(site)].norm())


@dataclass
class WordLoop:
    """`between` is called with the loop and the number of the step, before each step."""

    site: int
    make_optimizer: object = ADAM
    between: object = None
    scale: float = 1.0
    device: str = "cpu"
    sharded: bool = False
    model: nn.Module = field(default_factory=word_model)

    def run(self, home):
        """Returns the final weights as arrays."""
        model = self.model = copy.deepcopy(self.model).to(self.device)
        rank, count = (distributed.get_rank(), distributed.get_world_size()) if self.sharded else (0, 1)
        if self.sharded:
            fully_shard(model).set_force_sum_reduction_for_comms(True)
        self.optimizer, step = self.make_optimizer(model.parameters()), 0
        with p2pnode.attach(model, self.optimizer, home.path, console="none") as self.network:
            while not self.network.finished:
                if self.between is not None:
                    self.between(self, step)
                x, y = (each[rank::count].to(self.device) for each in samples(self.site, 8, step))
                (self.scale * cross_entropy(model(x), y)).backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
                step += 1
        whole = {name: each.full_tensor() if is_sharded(each) else each for name, each in model.state_dict().items()}
        return {name: each.cpu().numpy() for name, each in whole.items()}
