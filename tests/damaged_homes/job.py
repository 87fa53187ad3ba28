"""Tasks that learn for 12 local steps, and then go on in three ways."""

import torch

import p2pnode

X = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TEST = X[:200], Y[:200]


class Turning(torch.optim.Adam):
    """Climbs the loss while its rate is high."""

    def step(self, closure=None):
        for group in self.param_groups:
            group["maximize"] = group["lr"] > 0.2
        return super().step(closure)


def with_late_rate(factor):
    def optimizer(model):
        turning = Turning(model.parameters(), lr=0.1)
        return turning, torch.optim.lr_scheduler.LambdaLR(turning, lambda step: 1 if step < 12 else factor)

    return p2pnode.task(network, (X[200:], Y[200:]), torch.nn.functional.cross_entropy, test=TEST, optimizer=optimizer)


def network():
    return torch.nn.Linear(4, 2)


sound, ruined, exploded = with_late_rate(1), with_late_rate(8), with_late_rate(1e6)
