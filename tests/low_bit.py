"""An optimizer whose state is quantized in the way of torchao's: in a subclass that supports hardly any operation."""

import torch
from torch.serialization import add_safe_globals


class Quantized(torch.Tensor):
    """Appears as a tensor of float32, and consists of one byte for each number and a scale."""

    def __new__(cls, codes, scale):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32, device=codes.device)

    def __init__(self, codes, scale):
        self.codes, self.scale = codes, scale

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @classmethod
    def __tensor_unflatten__(cls, parts, *_):
        return cls(**parts)

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        if function is not torch.ops.aten.detach.default:
            raise NotImplementedError(function)
        return cls(args[0].codes, args[0].scale)


add_safe_globals([Quantized])


class LowBit(torch.optim.Optimizer):
    """Steps like RMSprop, and changes the parts of its state in place."""

    def __init__(self, parameters, lr=0.01):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                empty = Quantized(torch.zeros_like(weight, dtype=torch.uint8), weight.new_zeros(()))
                kept = self.state[weight].setdefault("exp_avg_sq", empty)
                moment = 0.9 * kept.codes * kept.scale + 0.1 * weight.grad**2 + 1e-12
                weight -= group["lr"] * weight.grad / moment.sqrt()
                kept.codes.copy_(moment / kept.scale.copy_(moment.max() / 255))
