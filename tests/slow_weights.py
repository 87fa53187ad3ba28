"""An optimizer that keeps a copy of the weights, which the node does not know how to mend."""

import torch


class SlowWeights(torch.optim.ASGD):
    def step(self):
        super().step()
        for weight, state in self.state.items():
            state["slow"] = weight.detach().clone()
