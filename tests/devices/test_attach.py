"""A script's own loop on a GPU: how often `attach` makes the host wait, its streams, its generators and its memory."""

import copy
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode.loop import environment
from p2pnode.loop.distributed import ranks
from p2pnode.loop.weights.live_model import checksum
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training import host_copies
from tests.devices import strict_device
from tests.loops import codes_of, homes_for

ALL_KINDS = pytest.mark.kinds("cuda", "xpu", "mps")

ROUND_WAITS_MAX, VALIDATION_WAITS_MAX = 20, 16

OF_THE_SEARCH = ("copies.py", "host_copies.py", "devices.py")
"""The search for copies waits in these files."""


def a_model(blocks=1, seed=0):
    """Each block has trainable and frozen parameters, running statistics and a constant buffer."""
    torch.manual_seed(seed)
    model = nn.Sequential(*(each for _ in range(blocks) for each in (nn.Linear(4, 4), nn.BatchNorm1d(4))))
    for layer in model[::2]:
        layer.bias.requires_grad = False
        layer.register_buffer("constant", torch.randn(3))
    return model


class Script:
    """Trains a copy of a model on one batch, and never waits for its device."""

    def __init__(self, model, device, dtype=torch.float32):
        self.model = copy.deepcopy(model).to(device, dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.5)
        self.x = torch.randn(8, 4, generator=torch.Generator().manual_seed(1), device="cpu").to(device, dtype)

    def loss(self):
        return (self.model(self.x) - self.x).square().mean()

    def train(self, steps=1):
        for _ in range(steps):
            (loss := self.loss()).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return loss

    def validate(self):
        self.model.eval()
        with torch.no_grad():
            loss = self.loss()
        self.model.train()
        return loss

    def evaluate(self, _):
        return {"loss": (loss := self.loss()), "samples": loss.new_full((), 8), **{f"m{i}": loss + i for i in range(9)}}

    def attach(self, home, **options):
        return p2pnode.attach(self.model, self.optimizer, home.path, **options)

    def run(self, home, **options):
        with self.attach(home, **options) as network:
            while not network.finished:
                self.train()
        return network


def weights_of(model):
    return torch.cat([each.detach().cpu().float().flatten() for each in model.state_dict().values()])


def waits_of(work):
    before = strict_device.counters.syncs
    work()
    return strict_device.counters.syncs - before


@pytest.mark.parametrize(
    ("dtype", "overlap", "scores"),
    [
        (torch.float32, False, False),
        (torch.bfloat16, False, False),
        (torch.float32, True, False),
        (torch.float32, False, True),
    ],
)
@ALL_KINDS
def test_waits_of_a_round_do_not_grow_with_the_tensors(tmp_path, gpu, dtype, overlap, scores):
    def waits(blocks):
        script = Script(a_model(blocks), gpu, dtype)
        [home] = homes_for(script.model, tmp_path / str(blocks), rounds=9, overlap=overlap, scoring={"score_every": 1})
        with suppress(InterruptedError), script.attach(home, evaluate=script.evaluate if scores else None):
            found = [waits_of(script.train) for _ in range(8)]
            raise InterruptedError
        return found

    many = waits(30)
    if overlap:  # It depends on the threads in which step a wait falls.
        assert sum(many) <= 2 * 2 * ROUND_WAITS_MAX
    else:
        assert many == waits(1)
        assert many[:3] == many[4:7] == [0, 0, 0]
        assert 0 < max(many) <= ROUND_WAITS_MAX + scores * VALIDATION_WAITS_MAX


@ALL_KINDS
def test_validation_waits_for_no_single_tensor_and_sees_the_common_model(tmp_path, gpu):
    script = Script(a_model(30), gpu)
    with script.attach(homes_for(script.model, tmp_path, rounds=1, local_steps=6)[0]):
        common = script.model[0].weight.clone()
        script.train(4)
        own, waits = script.model[0].weight.clone(), waits_of(script.validate)
        assert script.model[0].weight.equal(common)
        assert waits + waits_of(script.loss) <= VALIDATION_WAITS_MAX
        assert script.model[0].weight.equal(own)
        script.train(2)


def test_validation_gets_the_common_model_if_the_optimizer_steps_in_the_backward_pass(tmp_path, gpu):
    script = Script(a_model(), gpu)
    first = script.model[0].weight
    first.register_post_accumulate_grad_hook(lambda _: script.optimizer.step() or script.optimizer.zero_grad())
    with script.attach(homes_for(script.model, tmp_path, rounds=1, local_steps=6)[0]):
        common = first.clone()
        for _ in range(4):
            script.loss().backward()
        assert not first.equal(common)
        script.validate()
        assert first.equal(common)


def test_layers_that_the_backward_pass_recomputes_count_as_trained(tmp_path, gpu):
    script = Script(a_model(), gpu)
    with script.attach(homes_for(script.model, tmp_path, rounds=1, local_steps=6)[0]):
        common = script.model[0].weight.clone()
        for _ in range(4):
            checkpoint(script.model, script.x.clone().requires_grad_(), use_reentrant=True).square().mean().backward()
            script.optimizer.step()
        script.validate()
        assert script.model[0].weight.equal(common)


def test_reported_loss_is_read_only_when_the_round_ends(tmp_path, gpu, monkeypatch):
    script, reported = Script(a_model(), gpu), []
    with script.attach(homes_for(script.model, tmp_path, rounds=1)[0]) as network:
        monkeypatch.setattr(network._exchange.backend, "report", reported.append)
        assert waits_of(lambda: [network.report(loss=script.train(), accuracy=0.5) for _ in range(2)]) == 0
        network.report(loss=(loss := script.train().detach()), accuracy=0.5)
        expected = [{"loss": loss.item(), "accuracy": 0.5}]
        loss.zero_()
        script.train()
        assert reported == expected
        network.report(loss=loss)
        assert reported == [*expected, {"loss": 0.0}]


def test_sample_of_another_memory_format_is_the_same_and_needs_no_whole_copy(gpu, counters):
    weight = torch.randn(512, 512, 3, 3)
    there = weight.to(gpu, memory_format=torch.channels_last)
    strict_device.reset()
    assert checksum([there]) == checksum([weight])
    assert counters.peak[0] - counters.held[0] < weight.nbytes / 4


@ALL_KINDS
def test_snapshot_restores_any_tensors_within_a_bound_of_memory(gpu, counters, monkeypatch):
    monkeypatch.setattr(host_copies, "JOINED_BYTES", 2**10)
    values = [torch.randn(2, 3, 2, 2).to(memory_format=torch.channels_last), torch.tensor(3), torch.rand(5) < 0.5]
    values += [torch.randn(7).bfloat16(), torch.empty(0, 2), torch.randn(2**10), *torch.randn(100, 50)]
    snapshot = Snapshot.taken(tensors := [each.to(gpu) for each in values], None)
    for each in tensors:
        each.zero_()
    strict_device.reset()
    snapshot.restore()
    assert counters.peak[0] - counters.held[0] <= host_copies.JOINED_BYTES
    assert all(each.cpu().equal(value) for each, value in zip(tensors, values, strict=True))


@pytest.mark.parametrize("place", ["gpu", "second_gpu", "cpu"])
def test_search_for_copies_waits_for_no_single_tensor(tmp_path, request, gpu, place):
    def waits(blocks):
        first, script = a_model(blocks, seed=1), Script(a_model(blocks), gpu)
        average = copy.deepcopy(script.model).to("cpu" if place == "cpu" else request.getfixturevalue(place))
        strict_device.reset()
        with pytest.raises(InterruptedError), script.attach(homes_for(first, tmp_path / str(blocks))[0]):
            raise InterruptedError
        assert all(one.weight.cpu().equal(other.weight) for one, other in zip(average, first, strict=True))
        return sum(count for line, count in strict_device.places["sync"].items() if line.startswith(OF_THE_SEARCH))

    assert waits(20) == waits(2)


@ALL_KINDS
def test_copy_in_float64_on_the_cpu_follows(tmp_path, gpu):
    first, script = a_model(seed=1), Script(a_model(), gpu)
    average = copy.deepcopy(script.model).cpu().double()
    script.run(homes_for(first, tmp_path, rounds=1)[0])
    assert average[0].weight.equal(first[0].weight.double())


@pytest.mark.parametrize(("overlap", "scores"), [(False, False), (False, True), (True, True)])
@pytest.mark.parametrize("enters_on_it", [False, True])
def test_script_may_train_on_a_stream_of_its_own(tmp_path, gpu, counters, enters_on_it, overlap, scores):
    first, script, stream = a_model(seed=1), Script(a_model(), gpu), torch.Stream(gpu)
    average = AveragedModel(script.model)
    [home] = homes_for(first, tmp_path, overlap=overlap, scoring={"score_every": 1, "keep_best": scores})
    torch.accelerator.synchronize()
    with stream:
        script.train()
    evaluate = script.evaluate if scores else None
    with stream if enters_on_it else nullcontext(), script.attach(home, evaluate=evaluate) as network:
        for step in range(10):
            with stream:
                script.train()
                average.update_parameters(script.model)
            with network.common_model() if step == 1 else nullcontext():
                pass
    assert network.result.certified
    assert weights_of(script.model).isfinite().all()
    assert not counters.races


def test_node_occupies_only_the_gpu_of_the_model(tmp_path, second_gpu, counters):
    torch.accelerator.set_device_index(1)
    script, before = Script(a_model(), second_gpu), counters.peak[0]
    script.run(homes_for(a_model(seed=1), tmp_path, overlap=True)[0], evaluate=script.evaluate, copies=[])
    assert counters.peak[0] == before


@ALL_KINDS
@pytest.mark.parametrize("place", ["gpu", "second_gpu", "cpu"])
def test_evaluation_leaves_every_generator_and_buffer_as_it_was(tmp_path, request, gpu, second_gpu, place):
    def evaluate(model):
        model.train()(script.x)
        return {"loss": sum(torch.rand((), device=each).cpu() for each in (gpu, second_gpu, "cpu"))}

    def states():
        return [torch.get_rng_state(), *map(torch.get_device_module(gpu).get_rng_state, (gpu, second_gpu))]

    script = Script(a_model(), "cpu" if place == "cpu" else request.getfixturevalue(place))
    [home], _in_use = homes_for(script.model, tmp_path, rounds=1), torch.ones(1, device=gpu)
    before, weights = states(), weights_of(script.model)
    with script.attach(home, evaluate=evaluate):
        assert weights_of(script.model).equal(weights)
        script.train(4)
    assert all(map(torch.equal, states(), before))


@ALL_KINDS
def test_default_device_changes_no_weight(tmp_path, gpu):
    def trained(device):
        script = Script(a_model(), device)
        [home] = homes_for(a_model(seed=1), tmp_path / str(device), rounds=2, personal="1", scoring={"score_every": 1})
        with torch.device(device):
            average = copy.deepcopy(script.model)
            with script.attach(home, evaluate=script.evaluate, personal="1", data=script.x) as network:
                while not network.finished:
                    script.train(3)
                    network.report(loss=script.validate())
        return weights_of(nn.ModuleList([script.model, average])), codes_of(home)

    (weights, codes), (expected, expected_codes) = trained(gpu), trained("cpu")
    assert weights.allclose(expected, atol=1e-5)
    assert codes == expected_codes


@ALL_KINDS
@pytest.mark.parametrize("form", [torch.as_tensor, list, torch.Tensor.tolist])
@pytest.mark.parametrize("is_default", [False, True])
def test_labels_may_be_on_a_gpu(gpu, monkeypatch, form, is_default):
    def drawn(device):
        torch.manual_seed(0)
        labels, logits = torch.arange(30).to(device) % 7 % 3, torch.eye(3).repeat(10, 1).to(device)
        given = form(labels)
        with torch.device(device if is_default else "cpu"):
            sampler, loss = p2pnode.balance(given)
            batches = [batch.tolist() for [batch] in DataLoader(TensorDataset(labels), 10, sampler=sampler)]
            return batches, p2pnode.shard(given), loss(logits, labels).item()

    for name, value in ((environment.NODES, "2"), (environment.ALPHA, "0.5")):
        monkeypatch.setenv(name, value)
    assert drawn(gpu) == drawn("cpu")


def test_balanced_loss_takes_labels_and_counts_of_another_gpu(gpu, second_gpu):
    labels, logits = torch.arange(30) % 7 % 3, torch.eye(3).repeat(10, 1)
    loss = p2pnode.balance(labels).loss
    found = loss(logits.to(second_gpu), labels.to(gpu), torch.tensor(60, device=gpu))
    assert found.item() == pytest.approx(loss(logits, labels, 60).item())


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_downloads_the_model_for_a_broadcast(gpu, counters, monkeypatch, rank):
    def broadcast(data, *_):
        data.copy_(sent.pop(0)) if rank else sent.append(data)

    values = [torch.randn(2, 3, 2, 2).to(memory_format=torch.channels_last), torch.tensor(3), *torch.randn(20, 3)]
    sent = [ranks._bytes(each.contiguous()) for each in values] if rank else []
    tensors = [(each * (1 - rank)).to(gpu) for each in values]
    group = ranks.Ranks()
    vars(group).update(several=True, leads=not rank, _group=object())
    monkeypatch.setattr(ranks.distributed, "broadcast", broadcast)
    strict_device.reset()
    group.tensors(tensors)
    assert (counters.syncs, bool(counters.to_host)) == (1 - rank, not rank)
    assert all(each.cpu().equal(value) for each, value in zip(tensors, values, strict=True))
    assert rank or all(data.equal(ranks._bytes(each.contiguous())) for data, each in zip(sent, values, strict=True))
