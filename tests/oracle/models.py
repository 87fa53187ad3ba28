"""Parts of the model: layers, odd attributes and buffers, and forward passes that write weights."""

from tests.oracle import empty_layers
from tests.oracle.parts import Part

WRITES = "each pass writes weights"
LEARNS = "a pass in training mode updates buffers from the weights"

ATTRIBUTES = {
    "sparse buffer": ('self.register_buffer("links", torch.eye(8).roll(1, 0).to_sparse())', "(self.links @ h.T).T"),
    "integer buffer": ('self.register_buffer("order", torch.randperm(8))', "h[:, self.order]"),
    "bool buffer": ('self.register_buffer("open", torch.arange(8) != 3)', "h * self.open"),
    "complex buffer": (
        'self.register_buffer("phase", torch.polar(torch.ones(8), torch.rand(8)))',
        "(h * self.phase).real",
    ),
    "non-persistent buffer": (
        'self.register_buffer("shift", torch.arange(8) / 32, persistent=False)',
        "h + self.shift",
    ),
    "empty buffer": ('self.register_buffer("nothing", torch.empty(0))', "h + self.nothing.sum()"),
    "scalar buffer": ('self.register_buffer("gain", torch.tensor(0.9))', "h * self.gain"),
    "expanded buffer": ('self.register_buffer("row", torch.rand(8).expand(1, 8))', "h + self.row / 4"),
    "tensor attribute": ("self.offset = torch.arange(8) / 32", "h - self.offset"),
    "scalar parameter": ("self.slope = nn.Parameter(torch.tensor(1.1))", "h * self.slope"),
    "unused parameter": ("self.unused = nn.Parameter(torch.randn(3))", None),
    "frozen layer": ("self.frozen = nn.Linear(8, 8).requires_grad_(False)", "h + self.frozen(h) / 2"),
    "tied weights": ("self.tied = nn.Linear(8, 8)\nself.tied.weight = self.second.weight", "h + self.tied(h).tanh()"),
}


def attribute(dice):
    name = dice.choice(list(ATTRIBUTES))
    init, use = ATTRIBUTES[name]
    return Part(name, {"init": init, "hidden": f"h = {use}" if use else ()}, traits=(name,))


def own_parameter(_):
    adds = {"init": "self.scale = nn.Parameter(torch.ones(4))", "inputs": "x = x * self.scale"}
    return Part("parameter used before any layer", adds)


def batch_norm(dice):
    layer = f"self.norm = nn.BatchNorm1d(8, momentum={dice.choice((0.1, None))})"
    return Part("BatchNorm", {"init": layer, "hidden": "h = self.norm(h) / 2"}, traits=(LEARNS, "impure"))


def dropout(_):
    return Part("dropout", {"init": "self.drop = nn.Dropout(0.1)", "hidden": "h = self.drop(h)"}, traits=("impure",))


def counter(_):
    init = 'self.register_buffer("passes", torch.tensor(0))'
    return Part("counting buffer", {"init": init, "hidden": "self.passes.add_(int(self.training))"}, traits=("impure",))


def kept_activation(_):
    adds = {"init": "self.latest = None", "hidden": "self.latest = h.detach()"}
    return Part("activation kept as attribute", adds, traits=("impure",))


def max_norm(_):
    adds = {
        "init": "self.table = nn.Embedding(12, 8, max_norm=0.5)",
        "hidden": "h = h + self.table((ids * 3).long() % 12)",
        "ids": "ids = x[:, 0].detach()",
    }
    return Part("Embedding with max_norm", adds, traits=(WRITES, "impure"))


def constraint(dice):
    name, call = dice.choice((("clamp", "clamp_(-0.3, 0.3)"), ("renorm", "renorm_(2, 0, 0.5)")))
    return Part(f"{name} in forward", {"inputs": f"self.first.weight.data.{call}"}, traits=(WRITES, "impure"))


def spectral_norm(_):
    adds = {"init": "self.normed = parametrizations.spectral_norm(nn.Linear(8, 8))", "hidden": "h = self.normed(h)"}
    return Part("spectral norm", adds, traits=(LEARNS, "impure", "parametrized"))


def checkpointed_layer(dice):
    reentrant = dice.choice((True, False))
    call = f"checkpoint(self.second, h, use_reentrant={reentrant})"
    return Part(f"{'reentrant ' * reentrant}checkpointing of a layer", sets={"second": call}, traits=("impure",))


def empty_layer(chance):
    name = empty_layers.draw(chance)
    adds = {
        "definitions": "from tests.oracle.empty_layers import LAYERS",
        "init": f"self.void = LAYERS[{name!r}]()",
        "hidden": "h = self.void(h)",
    }
    return Part(name, adds, traits=("sparse buffer",) if name == empty_layers.SPARSE else ())


def sequential(_):
    return Part("Sequential as root", sets={"model": "nn.Sequential(core)"})


WEIGHTS = {
    attribute: 10,
    own_parameter: 1,
    batch_norm: 3,
    dropout: 1,
    counter: 1,
    kept_activation: 1,
    max_norm: 2,
    constraint: 2,
    spectral_norm: 2,
    checkpointed_layer: 3,
    sequential: 2,
}
