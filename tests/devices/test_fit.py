"""The built-in trainer and `fit` on a GPU, beside the same run on the CPU."""

import copy
import random
import threading
from functools import partial
from itertools import count, pairwise

import pytest
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy, cross_entropy
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset, WeightedRandomSampler

import p2pnode
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import NonFinite
from p2pnode.training.datasets.shared_samples import identities
from p2pnode.training.overlap import Overlap
from p2pnode.training.rehearsal import tried_out
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import Trainer
from tests.devices import strict_device
from tests.loops import homes_for, vector
from tests.small_trainer import X, Y, net

everywhere = pytest.mark.kinds("cuda", "xpu", "mps")


def adamw(module):
    return torch.optim.AdamW(module.parameters(), 0.01, foreach=False)


def trainer_on(device, factory=net, loss=cross_entropy, data=(X, Y), settings=None, **parts):
    task = make_task("mine", factory, data, loss, **parts)
    schedule = Training(**{"steps": 9, "local_batch": 10, "momentum": 0.9, "lr": 0.1, **(settings or {})})
    return Trainer(task, torch.arange(40), 3, 0, schedule, Recipe("", (), local_steps=4), str(device))


def update_of(trainer, t):
    trainer.add_update(t, trainer.vector, update := torch.zeros(trainer.length))
    return update


def set_device(home, device):
    home.config.write_text(home.config.read_text().replace('device = "cpu"', f'device = "{device}"'))


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "p2pnode"]


def notices_in(caplog):
    """Returns the warnings without the verdicts on the model, which these short runs train badly on any device."""
    return [each for each in warnings_in(caplog) if "[verdict." not in each]


@pytest.mark.parametrize("optimiser", [None, adamw])
@pytest.mark.parametrize("settings", [{}, {"clip": 0.1}, {"proximal": 0.1}, {"clip_samples": 0.5}, {"balance": True}])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_host_does_not_wait_between_the_passes_of_a_round(gpu, counters, optimiser, settings, dtype):
    trainer = trainer_on(gpu, lambda: net().to(dtype), data=(X.to(dtype), Y), settings=settings, optimiser=optimiser)
    trainer.adopt(trainer.vector + update_of(trainer, 0))
    marks = []
    trainer.module.register_forward_pre_hook(lambda *_: marks.append(counters.syncs))
    update_of(trainer, 1)
    # Only the gradients of single samples do not tell a user's optimizer which parameters took part.
    each = int(optimiser is not None and "clip_samples" in settings)
    assert marks == [marks[0] + each * step for step in range(4)], strict_device.places["sync"]


class Occasional(nn.Module):
    """One layer takes part in every third pass, and another gets its gradient from a hook in every second."""

    def __init__(self):
        super().__init__()
        self.always, self.seldom, self.by_hand, self.never = net(), *(nn.Linear(2, 2) for _ in range(3))
        self.passes = 0

    def forward(self, x):
        self.passes += 1
        outputs, bias = self.always(x), self.by_hand.bias
        if self.passes % 2 == 0:
            outputs.register_hook(lambda slopes: setattr(bias, "grad", slopes.sum(0)))
        return self.seldom(outputs) if self.passes % 3 == 0 else outputs


def test_unused_parameters_are_skipped_as_in_a_plain_loop_and_cost_no_wait(gpu, counters):
    trainer = trainer_on(gpu, Occasional, optimiser=adamw)
    optimizer, marks = adamw(plain := copy.deepcopy(trainer.module)), []
    for number in range(12):
        features, labels = trainer.minibatch(number)
        optimizer.zero_grad()
        cross_entropy(plain(features), labels).backward()
        optimizer.step()
    trainer.module.register_forward_pre_hook(lambda *_: marks.append(counters.syncs))
    for t in range(3):
        trainer.adopt(trainer.step(t))
    torch.testing.assert_close(trainer.vector, vector(plain).cpu())
    # The gradient from the hook is tested, since it came from outside autograd. The steps without one do not wait.
    assert [later - earlier for earlier, later in pairwise(marks[-4:])] == [0, 1, 0]


class Diverging:
    """A loss that, like `BCELoss`, fails on NaN, and whose gradient is not finite in the calls that are named."""

    def __init__(self):
        self.calls, self.spoiled = 0, set()

    def __call__(self, outputs, labels):
        self.calls += 1
        loss = binary_cross_entropy(outputs[:, 0].sigmoid(), labels.float())
        return loss * torch.inf if self.calls in self.spoiled else loss


@everywhere
@pytest.mark.parametrize("optimiser", [None, adamw])
@pytest.mark.parametrize("place", [1, 4])
def test_diverged_step_gives_no_update_and_leaves_no_trace(gpu, optimiser, place):
    spoiled, clean = (trainer_on(gpu, loss=Diverging(), optimiser=optimiser) for _ in range(2))
    for trainer in (spoiled, clean):
        trainer.adopt(trainer.vector + update_of(trainer, 0))
    into = torch.zeros(spoiled.length)
    for diverge in (lambda: spoiled.add_update(1, spoiled.vector, into), lambda: spoiled.step(1)):
        spoiled.task.loss.spoiled = {spoiled.task.loss.calls + place}
        with pytest.raises(NonFinite):
            diverge()
        assert not into.any()
        assert torch.equal(spoiled.vector, clean.vector)
    assert torch.equal(update_of(spoiled, 1), update_of(clean, 1))


def test_diverged_step_that_ran_ahead_is_taken_again_as_on_the_cpu(gpu):
    def run(device):
        trainer = trainer_on(device, loss=Diverging())
        trainer.overlap(Overlap(2, 3))
        trainer.task.loss.spoiled = {5}
        update = torch.zeros(trainer.length)
        trainer.add_update(0, base := trainer.vector, update)
        trainer._ahead._running.exception()
        trainer.adopt(base + update)
        trainer.add_update(1, trainer.vector, update)
        trainer.overlap(None)
        return update

    torch.testing.assert_close(run(gpu), run("cpu"))


@pytest.mark.parametrize("optimiser", [None, adamw])
def test_state_is_the_adopted_one_during_a_round_and_a_restart_repeats_that_round(gpu, optimiser):
    first, restarted = (trainer_on(gpu, optimiser=optimiser) for _ in range(2))
    first.adopt(first.vector + update_of(first, 0))
    update = update_of(first, 1)
    restarted.restore(first.state())
    assert torch.equal(update_of(restarted, 1), update)
    assert torch.equal(update_of(first, 1), update)


@everywhere
def test_model_trains_on_the_gpu_on_which_the_user_has_put_it(second_gpu, counters, tmp_path, caplog):
    [home], first = homes_for(model := net(), tmp_path), counters.held[0]
    set_device(home, "auto")
    with torch.Stream(second_gpu):
        used = set()
        model.to(second_gpu).register_forward_hook(lambda _, __, output: used.add(output.device))
        assert p2pnode.fit(model, (X, Y), cross_entropy, home.path, test=(X, Y)).finished
        assert vector(model).isfinite().all()
    assert (used, counters.peak[0], notices_in(caplog)) == ({second_gpu}, first, [])


@everywhere
def test_code_for_the_cpu_trains_there_and_says_so_unless_the_gpu_was_asked_for(gpu, tmp_path, caplog):
    model, loss = net(), partial(cross_entropy, weight=torch.tensor([1.0, 2.0]))
    homes = {name: homes_for(model, tmp_path / name)[0] for name in ("auto", "cpu", gpu.type)}

    def fitted(name):
        set_device(homes[name], name)
        return vector(p2pnode.fit(copy.deepcopy(model), (X, Y), loss, homes[name].path, test=(X, Y)).model)

    assert torch.equal(fitted("auto"), fitted("cpu"))
    [warning] = notices_in(caplog)
    assert warning.startswith(f"device: it trains on the CPU, because it fails on {gpu}")
    with pytest.raises(RuntimeError, match="mixes"):
        fitted(gpu.type)


def test_code_whose_backward_pass_needs_the_cpu_trains_and_is_evaluated_there(gpu, tmp_path, caplog):
    def loss(outputs, labels):
        if outputs.requires_grad:
            outputs.register_hook(lambda slopes: slopes * torch.ones(2))
        return cross_entropy(outputs, labels)

    [home] = homes_for(model := net(), tmp_path, rounds=1)
    set_device(home, "auto")
    assert p2pnode.fit(model, (X, Y), loss, home.path, test=(X, Y)).finished
    assert [f"fails on {gpu}" in each for each in notices_in(caplog)] == [True]
    weighted = partial(cross_entropy, weight=torch.ones(2))
    assert not tried_out("auto", partial(trainer_on, loss=weighted)).on_gpu
    assert tried_out("auto", trainer_on).on_gpu


def test_trial_of_a_gradient_keeps_the_running_statistics(gpu):
    trainer = trainer_on(gpu, lambda: nn.Sequential(nn.BatchNorm1d(4), net()))
    before = copy.deepcopy(trainer.module.state_dict())
    trainer.try_gradient()
    torch.testing.assert_close(trainer.module.state_dict(), before, rtol=0, atol=0)


NO_MEMORY = ("MPS backend out of memory", "UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY", "CUBLAS_STATUS_ALLOC_FAILED")


@pytest.mark.parametrize("error", [torch.OutOfMemoryError(), *map(RuntimeError, NO_MEMORY)])
def test_gpu_that_is_too_small_is_an_error(tmp_path, error):
    def loss(outputs, labels):
        if not outputs.is_cpu:
            raise error
        return cross_entropy(outputs, labels)

    [home] = homes_for(model := net(), tmp_path)
    set_device(home, "auto")
    with pytest.raises(type(error)):
        p2pnode.fit(model, (X, Y), loss, home.path)


class Shifted(nn.Sequential):
    """Makes a tensor on the default device in each pass."""

    def forward(self, x):
        return super().forward(x + torch.ones(4))


def a_case(dice, device):
    """Draws a model, data and options, and which of the user's tensors are on the device."""
    default = dice.random() < 0.5
    here, there, third = (device if dice.random() < 0.6 else "cpu" for _ in range(3))
    x, y, rows = X.to(here), Y.to(there), torch.arange(3, 35).to(third)
    whole, weights = TensorDataset(x, y), (1.0 + Y).to("cpu" if device == "mps" else third)  # they become float64
    data = dice.choice([
        lambda: (x, y),
        lambda: list(zip(x, y, strict=True)),
        lambda: Subset(whole, rows),
        lambda: DataLoader(whole, 10, sampler=SubsetRandomSampler(rows)),
        lambda: DataLoader(whole, 10, sampler=WeightedRandomSampler(weights, 40)),
        lambda: DataLoader(Subset(TensorDataset(X, Y), range(40)), 10, num_workers=1),
    ])()  # fmt: skip
    norm = dice.choice([nn.BatchNorm1d, nn.LayerNorm])(8)
    model = (Shifted if default else nn.Sequential)(nn.Linear(4, 8), norm, nn.Tanh(), nn.Linear(8, 2))
    training = dice.choice([{}, {"balance": True}, {"clip": 0.3}, {"proximal": 0.1}])
    options = {"optimizer": dice.choice([None, adamw]), "personal": dice.choice([None, "3"])}
    options["metric"] = dice.choice([None, lambda outputs, labels: (outputs.argmax(1) == labels).float().mean()])
    return model, data, options, {"local_batch": 10, **training}, default, device if dice.random() < 0.5 else "cpu"


@everywhere
@pytest.mark.parametrize("seed", range(8))
def test_users_tensors_and_default_device_may_be_anywhere(gpu, tmp_path, caplog, seed):
    def run(kind):
        torch.manual_seed(seed)
        model, data, options, training, default, place = a_case(random.Random(f"{gpu.type} {seed}"), kind)
        [home] = homes_for(model, tmp_path / kind, rounds=2, personal=options["personal"], training=training)
        set_device(home, kind)
        caplog.clear()
        torch.set_default_device(kind if default else None)
        fitted = p2pnode.fit(model.to(place), data, cross_entropy, home.path, test=(X.to(place), Y), **options)
        torch.set_default_device(None)
        warnings = [each.replace(str(home.path), "HOME") for each in warnings_in(caplog)]
        return model[3].weight.detach().cpu(), fitted.accuracy, fitted.loss, warnings

    *on_gpu, warnings = run(gpu.type)
    *on_cpu, expected = run("cpu")
    torch.testing.assert_close(on_gpu, on_cpu, atol=2e-3, rtol=0)
    assert warnings == expected


def test_model_that_relies_on_a_default_gpu_trains_on_the_cpu_if_that_is_chosen(gpu, tmp_path):
    def metric(outputs, labels):
        return (outputs.argmax(1) + torch.zeros(len(labels)) == labels).float().mean()

    model = Shifted(*net())
    homes = {device: homes_for(model, tmp_path / device, rounds=1)[0] for device in ("cpu", gpu.type)}
    torch.set_default_device(gpu.type)
    for device, home in homes.items():
        set_device(home, device)
        assert p2pnode.fit(copy.deepcopy(model), (X, Y), cross_entropy, home.path, metric=metric).accuracy > 0


@pytest.mark.parametrize(("device", "of_data"), [("auto", "cuda:0"), ("auto", "cuda:1"), ("cpu", "cuda:0")])
def test_data_may_come_from_the_callers_own_stream(tmp_path, device, of_data):
    [home] = homes_for(model := net(), tmp_path, rounds=1)
    set_device(home, device)
    with torch.Stream(of_data):
        data = list(zip(X.to(of_data) * 2, Y.to(of_data) * 1, strict=True))
        assert p2pnode.fit(model, data, cross_entropy, home.path).finished


@pytest.mark.kinds("mps")
def test_node_leaves_apples_gpu_alone_while_steps_run_ahead(gpu, counters):
    trainer, waiting, free = trainer_on(gpu, personal="2"), threading.Event(), threading.Event()
    trainer.overlap(Overlap(3, 3))
    gradients = count(1)
    trainer.before_gradient = lambda: next(gradients) == 6 and (waiting.set(), free.wait(60))
    add_update, kernels = trainer._ahead.add_update, []
    trainer._ahead.add_update = lambda *given, **named: (
        waiting.wait(60),
        kernels.append(counters.kernels),
        add_update(*given, **named),
    )
    trainer.add_update(0, base := trainer.vector, update := torch.zeros(trainer.length))
    trainer.adopt(base + update)
    found = update.any(), trainer.batch_loss > 0, set(trainer.local_state()), counters.kernels
    free.set()
    trainer.overlap(None)
    assert found == (True, True, {"personal", "momentum"}, kernels[0])


@everywhere
def test_rows_on_a_gpu_are_told_apart(gpu):
    assert len(set(identities(TensorDataset(X.to(gpu), Y), 40))) == 40


def test_private_passes_compute_in_true_float32(gpu, tmp_path):
    model, seen = net(), set()
    [home] = homes_for(model, tmp_path, rounds=1, training={"privacy": 8, "delta": 1e-5, "clip_samples": 1.0})
    set_device(home, gpu)

    def note(*_):
        seen.add((torch._C._are_functorch_transforms_active(), torch.backends.cudnn.allow_tf32))

    model.register_forward_pre_hook(note)
    p2pnode.fit(model, (X, Y), cross_entropy, home.path, test=(X + 1, Y))
    assert seen == {(True, False), (False, True)}  # off in the passes over single samples, and on in all others
