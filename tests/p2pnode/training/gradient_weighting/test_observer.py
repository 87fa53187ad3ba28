import copy
import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import distributed, nn, optim
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from p2pnode.aggregation.gradient_sizes import CODES_PER_OCTAVE, UNSTATED
from p2pnode.training.gradient_weighting import writes
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.gradient_weighting.reach import Reach
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.gradient_weighting.writes import sample_of
from p2pnode.training.parameters.sharded import box_of, local
from tests.low_bit import Quantized

pytestmark = pytest.mark.long


class Site:
    """Steps by random gradients, of which those of the first row are 64 times as large."""

    def __init__(self, make=optim.Adam, shapes=((6, 5), (7,)), dtype=torch.float32, layout=lambda each: each):
        self.draws = torch.Generator().manual_seed(0)
        self.weights = [nn.Parameter(layout(torch.randn(shape, generator=self.draws).to(dtype))) for shape in shapes]
        self.optimizer, self.observer = make(self.weights, lr=0.001), Observer(self.weights)
        self.observer.follow(self.optimizer)
        self.parts, self.unused = SizeFormat(shapes).parts, set()

    def step(self, inside=lambda: None, gradient=None):
        for index, each in enumerate(self.weights):
            each.grad = torch.empty_like(each).copy_(torch.randn(each.shape, generator=self.draws).sign())
            each.grad[0] *= 64
            each.grad = gradient(each) if gradient else each.grad
            each.grad = None if index in self.unused else each.grad
        self.observer.before_step(self.optimizer)
        self.optimizer.step()
        inside()
        self.observer.after_step(self.optimizer)

    def round(self, steps=3):
        for _ in range(steps):
            self.step()
        reading = self.observer.read()
        self.observer.accept()
        return reading


def transformers_adafactor(weights, lr, **options):
    from transformers.optimization import Adafactor

    return Adafactor(weights, lr=lr, **{"relative_step": False, "scale_parameter": False, **options})


ADAPTIVE = [
    *(optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.RMSprop, optim.Adadelta, optim.Adagrad, optim.Adafactor),
    *(partial(optim.AdamW, fused=True), partial(optim.Adam, amsgrad=True, foreach=True)),
]


@pytest.mark.parametrize("make", [*ADAPTIVE, pytest.param(transformers_adafactor, id="transformers")])
def test_adaptive_optimizers_state_the_same_sizes_and_are_only_read(make):
    site = Site(make)
    site.round(6)  # the first steps of RAdam are not adaptive, and would count as writes
    site.step()
    before = copy.deepcopy(site.optimizer.state_dict()["state"])
    reading = site.observer.read()
    torch.testing.assert_close(site.optimizer.state_dict()["state"], before, rtol=0, atol=0)
    assert np.abs(reading.sizes.astype(int) - Site().round().sizes).max() <= 1
    rows = reading.sizes[site.parts[0].rows].astype(int)
    assert (rows[0] - rows[1:] == 6 * CODES_PER_OCTAVE).all()
    assert reading.written == [False, False]
    assert reading.may_constrain == (make is transformers_adafactor)


@pytest.mark.parametrize("make", [optim.Adafactor, transformers_adafactor])
@pytest.mark.parametrize("shape", [(6, 5, 3), (6, 4, 3, 2), (6, 4, 1, 1), (1, 4, 3), (3, 2, 2, 3, 4)], ids=str)
def test_adafactor_states_the_sizes_of_a_convolution_as_adam_does(make, shape):
    draws = torch.Generator().manual_seed(0)
    # Adafactor keeps a moment exactly if each matrix of the last two dimensions has rank one.
    rows, columns = (
        torch.randn(each, generator=draws).exp() for each in ((*shape[:-1], 1), (*shape[:-2], 1, shape[-1]))
    )
    sites = [Site(each, [shape]) for each in (make, optim.Adam)]
    for site in sites:
        site.step(gradient=lambda _: rows * columns)
    found, expected = (site.round(0).sizes.astype(int) for site in sites)
    assert expected.all()
    assert np.abs(found - expected).max() <= 1


@pytest.mark.parametrize("make", [optim.SGD, partial(optim.SGD, momentum=0.9), optim.Adamax, optim.Rprop])
def test_optimizer_without_a_second_moment_states_nothing_and_is_no_longer_watched(make):
    site = Site(make)
    assert not site.round().sizes.any()
    site.step()
    assert not site.observer._watches


@pytest.mark.parametrize("kind", [lambda codes: codes, lambda codes: Quantized(codes, torch.ones(()))])
def test_quantized_moment_is_not_stated(kind):
    site = Site()
    site.step()
    site.optimizer.state[site.weights[1]]["exp_avg_sq"] = kind(torch.ones(7, dtype=torch.uint8))
    sizes = site.observer.read().sizes
    assert sizes[site.parts[0].rows].all()
    assert not sizes[site.parts[1].rows].any()


def test_tensor_that_never_had_a_gradient_has_the_smallest_sizes():
    site = Site()
    site.unused = {1}
    assert (site.round().sizes[site.parts[1].rows] == UNSTATED + 1).all()


def test_new_optimizer_of_the_same_parameters_is_no_write():
    site = Site()
    site.step()
    site.optimizer = optim.Adam(site.weights)
    assert site.round().written == [False, False]


def test_new_memory_counts_as_a_write_for_one_round_and_the_old_memory_is_freed():
    site = Site()
    for _ in range(3):
        site.step()
        site.weights[0].data = site.weights[0].data.clone()
    assert len(site.observer._watches) == 1
    assert site.round().written == [True, True]
    assert site.round().written == [False, False]


@pytest.mark.parametrize("move", [lambda one: one.share_memory_(), lambda one: one.resize_(2 * one.nbytes())])
def test_watch_follows_a_storage_that_moves(move):
    weights = torch.ones(64, 64)
    watch = writes.WriteWatch([weights])
    move(weights.untyped_storage())
    assert watch.written(watch.end_round(), [Reach()]) == [False]
    watch.accept()
    weights[0, 1] = 2
    assert watch.written(watch.end_round(), [Reach()]) == [True]


def test_load_inside_a_step_is_seen_if_the_learning_rate_is_a_tensor():
    site = Site(lambda weights, lr: optim.Adam(weights, lr=torch.tensor(lr)))
    site.step(lambda: site.weights[0].data.fill_(0.5))
    assert site.round().written == [True, False]


def test_long_steps_of_rmsprop_with_momentum_are_no_writes():
    assert Site(partial(optim.RMSprop, momentum=0.9)).round(10).written == [False, False]


def test_users_hook_may_constrain():
    site = Site()
    site.optimizer.register_step_post_hook(lambda *_: None)
    assert site.round().may_constrain


def set_row(each, draw):
    each[draw.randrange(len(each))] = 0.5


def set_outlier(each, _):
    each[torch.unravel_index(each.abs().argmax(), each.shape)] *= 0.9


WRITES = {
    "load": lambda each, _: each.copy_(each.roll(1, 0)),
    "prune": lambda each, _: each.mul_(each.abs() > 0.7),
    "prune small weights": lambda each, _: each.mul_(each.abs() > each.abs().float().quantile(0.2)),
    "clamp": lambda each, _: each.clamp_(-0.6, 0.6),
    "set a row": set_row,
    "prune a column": lambda each, draw: each[..., draw.randrange(each.shape[-1])].zero_(),
}

SHAPES = [(40,), (9, 13), (700, 48), (64, 2100), (32, 16, 3, 3), (3000, 2)]


def random_site(draw):
    layout = draw.choice([lambda each: each, lambda each: each.transpose(0, -1).contiguous().transpose(0, -1)])
    shapes = draw.sample(SHAPES, 3)
    site = Site(
        draw.choice([optim.Adam, optim.AdamW, optim.NAdam, optim.Adagrad]),
        shapes,
        draw.choice([torch.float32, torch.float64, torch.bfloat16]),
        layout,
    )
    assert site.round(draw.randint(1, 4)).written == [False] * 3
    return site


@pytest.mark.parametrize("seed", range(80))
def test_single_write_at_any_time_marks_its_tensor_and_round_and_no_other(seed, monkeypatch):
    monkeypatch.setattr(writes, "ALWAYS_CHECKED", 20_000)
    draw = random.Random(seed)
    site, index, write = random_site(draw), draw.randrange(3), draw.choice(list(WRITES.values()))
    when, inside = draw.randrange(5), draw.random() < 0.4
    for step in range(5):
        now = partial(write, site.weights[index].data, draw) if step == when else lambda: None
        site.step(now) if inside else (now(), site.step())
    assert site.round(0).written == [each == index for each in range(3)]
    assert site.round().written == [False] * 3


@pytest.mark.parametrize("seed", range(20))
def test_write_of_a_single_weight_between_any_two_steps_is_seen_in_a_small_model(seed):
    draw = random.Random(seed)
    site, index, when = random_site(draw), draw.randrange(3), draw.randrange(6)
    for step in range(6):
        site.step()
        if step == when:
            set_outlier(site.weights[index].data, draw)
    assert site.round(0).written == [each == index for each in range(3)]


@pytest.mark.parametrize("seed", range(30))
def test_sample_meets_every_row_and_column(seed):
    draw = random.Random(seed)
    shape = [draw.randint(1, 300), draw.randint(1, 300), *draw.choice([(), (3, 3), (5,)])]
    marks = torch.zeros(shape)
    sample_of(marks).fill_(1)
    assert marks.flatten(1).any(0).all()
    assert marks.flatten(1).any(1).all()


@pytest.mark.parametrize("seed", range(20))
def test_constraint_after_every_step_is_seen_even_if_it_changes_one_weight(seed, monkeypatch):
    monkeypatch.setattr(writes, "ALWAYS_CHECKED", 0)
    draw = random.Random(seed)
    site, index = random_site(draw), draw.randrange(3)
    for _ in range(draw.randint(1, 4)):
        site.step()
        set_outlier(site.weights[index].data, draw)
    assert site.round(0).written == [each == index for each in range(3)]


def test_weights_that_are_swapped_and_restored_for_a_validation_are_not_written():
    site = Site()
    site.step()
    with torch.no_grad():
        own = site.weights[0].clone()
        site.weights[0].zero_().copy_(own)
    assert site.round().written == [False, False]


def reading_of(weights, gradients, written, add_up=lambda _: None, **options):
    """Adam takes one step, and the script then writes one tensor."""
    observer, optimizer = Observer(weights, **options), optim.Adam(weights)
    observer.follow(optimizer)
    for weight, gradient in zip(weights, gradients, strict=True):
        weight.grad = gradient
    observer.before_step(optimizer)
    optimizer.step()
    observer.after_step(optimizer)
    local(weights[written]).add_(1)
    return observer.read(add_up)


@pytest.mark.parametrize("empty", [(0,), (0, 3), (3, 0), (2, 0, 3)], ids=str)
def test_tensor_without_elements_is_unstated_and_leaves_the_other_sizes_as_they_are(empty):
    def read(*shapes, written):
        weights = [nn.Parameter(torch.ones(shape)) for shape in shapes]
        reading = reading_of(weights, [each.detach().cumsum(0) for each in weights], written)
        return reading.sizes.tolist(), reading.written

    sizes, _ = read((3, 2), written=0)
    assert read(empty, (3, 2), empty, written=1) == ([UNSTATED, *sizes, UNSTATED], [False, True, False])
    assert read(empty, empty, written=1) == ([UNSTATED] * 2, [False] * 2)


@pytest.fixture(scope="module")
def places():
    """Maps the shape of a mesh of four ranks to four such meshes, which have this process at each place once."""
    distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    yield {
        shape: [DeviceMesh("cpu", torch.arange(4).roll(place).view(shape)) for place in range(4)]
        for shape in ((4,), (2, 2))
    }
    distributed.destroy_process_group()


def assert_reads_as_unsharded(meshes, shapes, placements, written):
    draws, total = torch.Generator().manual_seed(0), []
    values, gradients = ([torch.randn(shape, generator=draws) for shape in shapes] for _ in range(2))
    expected = reading_of([nn.Parameter(each.clone()) for each in values], gradients, written)
    assert expected.written == [index == written and each.numel() > 0 for index, each in enumerate(values)]

    def add_up(numbers):
        total.append(numbers.copy())
        numbers[:] = sum(total)

    for mesh in meshes:  # The last rank gets the sum over all.
        weights, slopes = (
            [
                distribute_tensor(each.clone(), mesh, placed, src_data_rank=None)
                for each, placed in zip(tensors, placements, strict=True)
            ]
            for tensors in (values, gradients)
        )
        own_box = partial(box_of, place=mesh.get_coordinate())
        found = reading_of([nn.Parameter(each) for each in weights], slopes, written, add_up, own_box=own_box)
    assert (found.sizes.tolist(), found.written) == (expected.sizes.tolist(), expected.written)


@pytest.mark.parametrize(
    "shapes",
    [
        pytest.param([(1, 5), (6, 2)], id="matrix of one row"),
        pytest.param([(1,), (8,)], id="empty shard before a written tensor"),
        pytest.param([(8,), (1,)], id="empty shard at the end"),
        pytest.param([(1, 5), (2,)], id="ranks without any weight"),
    ],
)
def test_model_with_empty_shards_has_the_sizes_and_writes_of_the_unsharded_one(places, shapes):
    assert_reads_as_unsharded(places[4,], shapes, [[Shard(0)]] * 2, written=1)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(20))
def test_any_layout_has_the_sizes_and_writes_of_the_unsharded_model(places, seed):
    draw = random.Random(seed)
    mesh, shapes = draw.choice(list(places)), [draw.choices([0, 1, 1, 2, 3, 5], k=draw.randint(0, 3)) for _ in range(3)]
    placements = [[draw.choice([Replicate(), *map(Shard, range(len(shape)))]) for _ in mesh] for shape in shapes]
    assert_reads_as_unsharded(places[mesh], shapes, placements, draw.randrange(3))
