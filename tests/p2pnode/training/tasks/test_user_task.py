import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset, random_split

from p2pnode.config.genesis import Training
from p2pnode.training.parameters.weights import fingerprint, load_weights
from p2pnode.training.tasks import user_task
from p2pnode.training.tasks.task import initial
from p2pnode.training.tasks.user_task import built_own, make_task, task
from p2pnode.training.trainer import Trainer
from tests.raising import raises

X, Y = torch.arange(12.0).view(6, 2), torch.tensor([0, 1, 2, 0, 1, 2])


def test_data_is_partitioned_only_if_shared():
    alone = make_task("mine", nn.Identity, (X, Y), functional.cross_entropy)
    together = make_task("mine", nn.Identity, (X, Y), functional.cross_entropy, shared=True)
    assert alone.part(1, 3, 0, None).tolist() == [0, 1, 2, 3, 4, 5]
    parts = torch.cat([together.part(node, 3, 0, None) for node in range(3)])
    assert sorted(parts.tolist()) == [0, 1, 2, 3, 4, 5]
    with raises("task.alpha-not-applicable", match="alpha: mine"):
        alone.part(1, 3, 0, 0.5)


@pytest.mark.parametrize("labels", [torch.zeros(6, 2, dtype=torch.int64), torch.zeros(6)])
def test_alpha_needs_class_labels(labels):
    of = make_task("mine", nn.Identity, (X, labels), functional.mse_loss, metric=functional.mse_loss, shared=True)
    assert len(of.part(1, 3, 0, None)) == 2
    with raises("data.labels-not-classes"):
        of.part(1, 3, 0, 0.5)


def test_training_data_is_the_default_test_data():
    of = make_task("mine", nn.Identity, (X, Y), functional.cross_entropy)
    assert of.test is of.train


MINE = """
import torch
from torch import nn
import p2pnode

class LittleNet(nn.Linear):
    def __init__(self):
        super().__init__(2, 3)

def data(folder):
    assert folder is None or folder.name == "given"
    return torch.ones(8, 2), torch.zeros(8, dtype=torch.int64)

a_task = p2pnode.task(LittleNet, data, nn.CrossEntropyLoss(), test=lambda: data(None), steps=7, lr=0.3)
ready = LittleNet()
number = 5
wrong = p2pnode.task(lambda: 5, data, nn.CrossEntropyLoss(), name="wrong")
"""


@pytest.fixture
def mine(tmp_path):
    file = tmp_path / "code_of_mine.py"
    file.write_text(MINE)
    return file


def test_task_in_a_file_is_built_and_trains(mine, tmp_path):
    found = user_task.own(f"{mine}:a_task")
    assert (found.defaults.name, found.defaults.steps, found.defaults.lr) == ("little-net", 7, 0.3)
    of = built_own(f"{mine}:a_task", tmp_path / "given")
    assert of is built_own(f"{mine}:a_task", tmp_path / "given")
    assert (of.name, of.dimension, len(of.train), of.shared) == ("little-net", 9, 8, True)
    assert torch.equal(of.model(3).weight, of.model(3).weight)
    assert not torch.equal(of.model(3).weight, of.model(4).weight)
    schedule = Training(steps=5, local_batch=4, momentum=0.0, lr=1.0)
    trainer = Trainer(of, of.part(0, 2, 0, None), 0, 0, schedule, device="cpu")
    for t in range(5):
        trainer.adopt(trainer.step(t))
    assert trainer.evaluate().accuracy == 1.0


@pytest.mark.parametrize("name", ["LittleNet", "ready"])
def test_model_alone_has_a_name_but_cannot_be_built(mine, name):
    found = user_task.own(f"{mine}:{name}")
    assert found.defaults.name == "little-net"
    assert found.factory() is not found.factory()
    with raises("task.model-only", match="little-net: .*p2pnode.fit"):
        found.build(None)


def test_other_objects_are_rejected(mine):
    with raises("task.not-a-task", match=r"\bint\b.*p2pnode.task"):
        user_task.own(f"{mine}:number")
    with raises("model.not-a-module", match=r"\bint\b.*torch.nn.Module"):
        user_task.own(f"{mine}:wrong").factory()


@pytest.mark.parametrize("name", ["digits", "x.py:y", "", "a b"])
def test_invalid_task_name_is_rejected(name):
    with raises("task.invalid-name"):
        task(nn.Identity, (X, Y), functional.cross_entropy, name=name)


@pytest.mark.parametrize("own_name", ["<lambda>", "digits", "_", "x" * 65])
def test_model_whose_own_name_cannot_name_a_task_counts_as_model(own_name):
    make = lambda: nn.Identity()  # noqa: E731
    make.__name__ = own_name
    made = task(make, (X, Y), functional.cross_entropy)
    assert (made.defaults.name, type(made.factory())) == ("test-user-task.model", nn.Identity)
    assert task(type(own_name, (nn.Identity,), {})(), (X, Y), functional.cross_entropy).defaults.name == "model"


def test_model_that_makes_no_module_is_refused_with_a_remedy():
    for given, words in ((lambda x: x, "without arguments.*'x'"), (nn.Linear, "in_features"), (3, "a int, not a")):
        with raises("model.not-a-module", match=words):
            task(given, (X, Y), functional.cross_entropy).factory()
    with raises("model.not-a-module", match="a function.*call it"):
        user_task.unwrapped(lambda: nn.Linear(4, 1))
    with pytest.raises(TypeError, match="out_features"):
        task(lambda: nn.Linear(4), (X, Y), functional.cross_entropy).factory()


def test_learning_rate_beside_an_own_optimiser_is_refused():
    with raises("optimizer.settings-given-twice"):
        task(nn.Identity, (X, Y), functional.cross_entropy, optimiser=lambda _: None, lr=0.1)


class Part(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 2), nn.Linear(2, 3))


def part_compiled():
    module = Part()
    module[1] = torch.compile(module[1])
    return module


def compiled_part():
    return torch.compile(Part())


@pytest.mark.long
@pytest.mark.parametrize(
    "wrap",
    [compiled_part, lambda: nn.DataParallel(compiled_part()), lambda: compiled_part, lambda: part_compiled],
    ids=["compiled", "parallel", "factory", "compiled in part"],
)
def test_compiled_or_parallel_model_is_the_same_model(wrap):
    wrapped = wrap()
    plain, other = task(Part, (X, Y), functional.cross_entropy), task(wrapped, (X, Y), functional.cross_entropy)
    if isinstance(wrapped, nn.Module):
        assert other.defaults.name == "part"
    start = initial(plain.factory, 0)
    module = load_weights(other.factory(), start.state_dict(), "start")
    assert fingerprint(module) == fingerprint(start)


def test_private_model_is_refused():
    module = Part()
    for parameter in module.parameters():
        parameter.grad_sample = None  # as Opacus does
    for model in (module, lambda: nn.Sequential(module)):
        with raises("model.wrapped-by-opacus"):
            task(model, (X, Y), functional.cross_entropy, name="private").factory()


def test_functions_that_split_the_same_data_share_no_sample():
    def part(number):
        return lambda: random_split(TensorDataset(torch.arange(100), torch.arange(100)), [80, 20])[number]

    built = task(nn.Linear(1, 1), part(0), functional.mse_loss, test=part(1)).build(None)
    assert sorted([*built.train.labels, *built.test.labels]) == list(range(100))


def test_class_of_a_loss_is_refused():
    with raises("loss.is-a-class", match=r"Remedy: write CrossEntropyLoss\(\)"):
        make_task("mine", nn.Identity, (X, Y), nn.CrossEntropyLoss)


def test_one_relative_name_means_another_task_in_another_folder(tmp_path, monkeypatch):
    built = []
    for folder in (tmp_path / "a", tmp_path / "b"):
        folder.mkdir()
        (folder / "code_of_mine.py").write_text(MINE)
        monkeypatch.chdir(folder)
        built.append(built_own("code_of_mine.py:a_task", tmp_path / "given"))
    assert built[0] is not built[1] is built_own(f"{folder}/code_of_mine.py:a_task", tmp_path / "given")


def test_annotations_of_the_users_functions_are_not_evaluated():
    def model() -> OnlyForTypeCheckers:  # noqa: F821
        return nn.Linear(2, 3)

    def data(folder: OnlyForTypeCheckers = None):  # noqa: F821
        return X, Y

    user_task._require_no_arguments(model)
    assert user_task._loaded(data, None)[0] is X
