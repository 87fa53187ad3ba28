"""Plain torch repeats the bits of a round's kernels on any device, whatever order its matrix products take."""

import math

import numpy as np
import pytest
import torch

from p2pnode.updates.codecs import CODECS
from p2pnode.updates.kernels import BLOCK, CHUNK, NEGLIGIBLE, SPAN, Nesterov, ieee_arithmetic, padded, whole_blocks
from p2pnode.updates.payload import Claim, Reader, UpdateFormat

each_device = pytest.mark.parametrize("device", ["cpu", *["cuda"] * torch.cuda.is_available()])

SHAPES = [(3, BLOCK), (1,), (CHUNK + 700,), (5, 5), (2000,)]
LENGTH = sum(map(math.prod, SHAPES))
ROUNDED = [3, (3 * BLOCK + CHUNK + 701) // BLOCK, LENGTH // BLOCK]
"""The two seams, and the incomplete block."""


def drawn(random, rows, length=LENGTH):
    """Blocks are zero, subnormal, huge or in between, and some have numbers that lie halfway between two integers."""
    blocks = random.standard_normal((rows, padded(length) // BLOCK, BLOCK))
    blocks[:, ::5] = random.integers(-4096, 4096, blocks[:, ::5].shape) / 4
    blocks *= random.choice([0, 2.0**-140, 2.0**-110, 2.0**-9, 1, 1, 2, 2.0**25], (*blocks.shape[:2], 1))
    return np.float32(blocks).reshape(rows, -1)[:, :length]


def products_in_torch(rows, exact_units, bits):
    """Follows docs/specification/updates.md. `exact_units` has the scale of each block of codes, and else zero."""
    blocks = rows.view(len(rows), -1, BLOCK)
    exponents = (blocks.abs().amax(2).view(torch.int32) >> 23).clamp(min=bits).long()
    powers = ((exponents - 126 - bits + 1023) << 52).view(torch.float64)
    units = torch.where(exact_units > 0, exact_units.double(), powers).T
    integers = (blocks.transpose(0, 1).double() / units[:, :, None]).round()[:, :, torch.randperm(BLOCK)]
    terms = (integers @ integers.mT) * (units[:, :, None] * units[:, None, :])
    return sum(sum(sum(chunk[turn::16]) for turn in range(min(16, len(chunk)))) for chunk in terms.split(256))


@each_device
@pytest.mark.parametrize("is_scaled", [False, True])
@pytest.mark.parametrize(("codec", "q"), [("int2", 4), ("int8", 1), ("float32", 3)])
def test_inner_products(codec, q, is_scaled, device):
    random, form = np.random.default_rng(q), UpdateFormat(codec, LENGTH, SHAPES)
    *updates, momentum = drawn(random, q + 1)
    payloads, momentum = [form.encode(one, Claim()) for one in updates], whole_blocks(momentum)
    scales = np.exp2(random.uniform(-20, 20, len(momentum)), dtype=np.float32)
    rows = torch.tensor(np.array([*(whole_blocks(form.decode(one)) for one in payloads), momentum]), device=device)
    units = np.zeros((q + 1, len(momentum) // BLOCK), np.float32)
    if is_scaled:
        rows *= torch.tensor(scales, device=device)
    elif codec != "float32":
        for row, payload in zip(units, payloads, strict=False):
            first_words = form.blocks(payload, slice(0, LENGTH)).view("<u2").reshape(len(row), -1)[:, 0]
            row[:] = (first_words.astype(np.uint32) << 16).view(np.float32)
        units[:, ROUNDED] = 0
    expected = products_in_torch(rows, torch.tensor(units, device=device), 22 if codec == "float32" else 11)
    with ieee_arithmetic():
        found = form.products(payloads, momentum, (lambda span, out: np.copyto(out, scales)) if is_scaled else None)
    assert found.tobytes() == expected.cpu().numpy().tobytes()


@each_device
@pytest.mark.parametrize("codec", ["int2", "float32"])
def test_weighted_sum_and_outer_step(codec, device):
    random, form = np.random.default_rng(0), UpdateFormat(codec, LENGTH, SHAPES)
    model, momentum, *updates = map(whole_blocks, drawn(random, 6))
    payloads, weights = [form.encode(one[:LENGTH], Claim()) for one in updates], random.dirichlet(np.ones(4))
    w, m = (torch.tensor(one, device=device) for one in (model, momentum))
    rows = (torch.tensor(whole_blocks(form.decode(one)), device=device) for one in payloads)
    g = sum(row.double() * weight for row, weight in zip(rows, weights, strict=True)).float()
    m = m * 0.9 + g + NEGLIGIBLE - NEGLIGIBLE
    is_still, is_gone = g == 0, (w + g).abs() <= w.abs() / 64
    w, m = (
        torch.where(is_still, w, w + (g + m * 0.95) * 0.7).masked_fill(is_gone, 0),
        m.masked_fill(is_still | is_gone, 0),
    )
    with ieee_arithmetic():
        Reader(form, payloads).weighted_sum(slice(0, LENGTH), weights, mean := np.empty_like(model))
        Nesterov(0.9, 0.95, 0.7, 1 / 64, keeps_unchanged=True)(model, momentum, mean)
    assert [one.tobytes() for one in (mean, model, momentum)] == [one.cpu().numpy().tobytes() for one in (g, w, m)]


@pytest.mark.parametrize("codec", CODECS)
def test_numbers_beyond_the_model_change_no_product(codec):
    rows = np.random.default_rng(0).standard_normal((2, 3 * BLOCK), np.float32)
    payloads = [UpdateFormat(codec, 3 * BLOCK).encode(row, Claim()) for row in rows]
    form = UpdateFormat(codec, 2 * BLOCK + 9)
    decoded = np.array([form.decode(one) for one in payloads], float)
    np.testing.assert_allclose(form.products(payloads), decoded @ decoded.T, atol=0.01)


@pytest.mark.long
def test_inner_products_do_not_depend_on_how_many_wait_to_be_added(grant, monkeypatch):
    form = UpdateFormat("int4", 9 * SPAN + 5, [(4 * SPAN + 1,), (5 * SPAN + 4,)])
    payloads = [form.encode(row, Claim()) for row in drawn(np.random.default_rng(0), 3, form.length)]
    at_once = form.products(payloads)
    monkeypatch.setattr("p2pnode.updates.payload.PRODUCTS_BYTES", 0)
    for threads in (1, 2):
        grant(threads)
        assert form.products(payloads).tobytes() == at_once.tobytes()
