"""Draws small models with buffers, tied weights, adapters and recurrent layers, and their data."""

import random
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence, pad_sequence
from torch.utils.data import DataLoader

import p2pnode

WORDS, WIDTH, LENGTH_MAX = 11, 8, 160

BODIES = {
    "dense": ("batch norm", "moving buffer", "random buffer", "unsaved buffer", "moving teacher", "tied", "in pieces"),
    "recurrent": ("two layers", "both ways", "packed", "tied"),
    "convolutional": ("batch norm", "instance norm", "spectral norm", "random base"),
    "encoder": ("tied", "cut off"),
    "gpt": ("shared layer", "wrapped", "own head"),
    "resnet": ("wrapped", "batch norm"),
}
"""The parts that each kind of model may have."""

OF_TRANSFORMERS = ("gpt", "resnet")


@dataclass(frozen=True)
class Case:
    """A model. With `compact`, its files leave out tied weights and a frozen base, as those of a large model do."""

    seed: int
    body: str
    parts: tuple[str, ...] = ()
    adapter: str | None = None
    compact: bool = False
    cell: str = "LSTM"

    @property
    def takes_words(self):
        return self.body in ("recurrent", "encoder", "gpt")


def draw(seed):
    chance, body = random.Random(seed), list(BODIES)[seed % len(BODIES)]
    parts = tuple(part for part in BODIES[body] if chance.random() < 0.45)
    adapter = chance.choice([None, None, "lora", "lora", "dora", "loha"])
    cell = ("LSTM", "GRU", "RNN")[seed // len(BODIES) % 3]
    return Case(seed, body, parts, adapter, chance.random() < 0.5, cell)


class Dense(nn.Module):
    def __init__(self, parts):
        super().__init__()
        self.parts, self.inner, self.head = parts, nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WORDS)
        self.norm = nn.BatchNorm1d(WIDTH) if "batch norm" in parts else nn.Identity()
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        if "tied" in parts:
            self.second.weight = self.first.weight
        self.teacher = nn.Parameter(torch.zeros(WIDTH), requires_grad=False)
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("shift", _unseeded(WIDTH) * ("random buffer" in parts))
        if "unsaved buffer" in parts:
            self.register_buffer("phase", torch.arange(WIDTH).sin(), persistent=False)

    def forward(self, x):
        if self.training and "moving buffer" in self.parts:
            self.mean.lerp_(x.mean(0), 0.5)
        if self.training and "moving teacher" in self.parts:
            self.teacher.lerp_(x.std(0), 0.5)
        x = self.norm(self.inner(x - self.mean + self.shift + self.teacher + getattr(self, "phase", 0)))
        x = self.second(self.first(x).tanh())
        return torch.cat([self.head(piece) for piece in x.split(200)]) if "in pieces" in self.parts else self.head(x)


class Recurrent(nn.Module):
    def __init__(self, parts, cell):
        super().__init__()
        self.parts, self.words, ways = parts, nn.Embedding(WORDS, WIDTH), 1 + ("both ways" in parts)
        layers = 1 + ("two layers" in parts)
        self.cell = getattr(nn, cell)(WIDTH, 5, layers, batch_first=True, bidirectional=ways == 2)
        self.inner, self.head = nn.Linear(5 * ways, WIDTH), nn.Linear(WIDTH, WORDS)
        if "tied" in parts:
            self.head.weight = self.words.weight

    def forward(self, x):
        if "packed" not in self.parts:
            return self.head(self.inner(self.cell(self.words(x))[0]))
        packed = pack_padded_sequence(self.words(x), (x > 0).sum(1), batch_first=True, enforce_sorted=False)
        return self.head(self.inner(pad_packed_sequence(self.cell(packed)[0], True, total_length=x.shape[1])[0]))


class Convolutional(nn.Module):
    def __init__(self, parts):
        super().__init__()
        self.inner, self.second, self.head = nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3), nn.Linear(64, WORDS)
        self.norm = nn.BatchNorm2d(4) if "batch norm" in parts else nn.Identity()
        self.each = nn.InstanceNorm2d(4, track_running_stats=True) if "instance norm" in parts else nn.Identity()
        if "random base" in parts:
            self.second.bias.data = _unseeded(4)
        if "spectral norm" in parts:
            nn.utils.parametrizations.spectral_norm(self.second)

    def forward(self, x):
        return self.head(self.each(self.second(self.norm(self.inner(x)).relu())).flatten(1))


class Encoder(nn.Module):
    def __init__(self, parts):
        super().__init__()
        self.parts, self.words, self.inner = parts, nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(WIDTH, 2, 16, batch_first=True), 1)
        self.head = nn.Linear(WIDTH, WORDS)
        if "tied" in parts:
            self.head.weight = self.words.weight

    def forward(self, x):
        x = x[:, :120] if "cut off" in self.parts and x.shape[1] > 120 else x
        return self.head(self.encoder(self.inner(self.words(x)), src_key_padding_mask=x == 0)) * (x > 0)[..., None]


class Wrapper(nn.Module):
    def __init__(self, model, norm):
        super().__init__()
        self.norm, self.model = norm, model

    def forward(self, x):
        return self.model(self.norm(x))


def _unseeded(size):
    """Returns values that differ each time a model is built, so that only the network's files restore them."""
    return torch.randn(size, generator=torch.Generator().manual_seed(next(_BUILDS)))


_BUILDS = iter(range(10**9))


def base(case):
    """Returns the model before any adapter. It is the same each time, as a pretrained one is, but for random parts."""
    with torch.random.fork_rng():
        torch.manual_seed(case.seed)
        if case.body in OF_TRANSFORMERS:
            return _of_transformers(case)
        if case.body == "recurrent":
            return Recurrent(case.parts, case.cell)
        return {"dense": Dense, "convolutional": Convolutional, "encoder": Encoder}[case.body](case.parts)


def _of_transformers(case):
    import transformers

    if case.body == "resnet":
        sizes = {"num_channels": 1, "embedding_size": 4, "hidden_sizes": [8], "depths": [1], "num_labels": WORDS}
        return transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes, layer_type="basic"))
    sizes = {"vocab_size": WORDS, "n_embd": WIDTH, "n_layer": 2, "n_head": 1, "n_positions": LENGTH_MAX}
    config = transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1, use_cache=False)
    model = transformers.GPT2LMHeadModel(config)
    if "shared layer" in case.parts:
        model.transformer.h[1].mlp = model.transformer.h[0].mlp
    if "own head" in case.parts:
        model.lm_head = nn.Linear(WIDTH, WORDS, bias=False)
    return model


def build(case):
    """Returns the model as the site's script builds it."""
    model = base(case)
    if case.adapter is not None:
        import peft

        targets = {"gpt": ["c_attn"], "resnet": ["convolution"]}.get(case.body, ["inner"])
        options = {"target_modules": targets, "r": 2}
        if case.adapter == "loha" and case.body != "gpt":
            config = peft.LoHaConfig(**options)
        else:
            config = peft.LoraConfig(**options, use_dora=case.adapter == "dora", fan_in_fan_out=case.body == "gpt")
        model = peft.get_peft_model(model, config)
    return wrapped(case, model)


def wrapped(case, model):
    if "wrapped" not in case.parts:
        return model
    return Wrapper(model, nn.BatchNorm2d(1, affine=False) if "batch norm" in case.parts else nn.Identity())


def samples(case, rows, length=9):
    """Returns the features of so many samples. Sequences have up to this length, and the first one has exactly that."""
    generator = torch.Generator().manual_seed(rows)
    if not case.takes_words:
        return list(2 + 3 * torch.randn(rows, *([WIDTH] if case.body == "dense" else [1, 8, 8]), generator=generator))
    lengths = [length, *torch.randint(1, length + 1, (rows - 1,), generator=generator).tolist()]
    return [torch.randint(1, WORDS, (each,), generator=generator) for each in lengths]


def batch(features):
    return pad_sequence(features, batch_first=True)


def logits(outputs):
    return getattr(outputs, "logits", outputs)


def loss(outputs, _=None):
    return (logits(outputs) - 1).square().mean()


def task_of(case):
    """Returns the task by which an export to ONNX gets the code and the data of a script's model."""
    data = DataLoader(samples(case, 24), 8, collate_fn=lambda rows: (batch(rows), torch.zeros(len(rows))))
    return p2pnode.task(lambda: build(case), data, loss, name="script")
