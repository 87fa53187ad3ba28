"""The libraries are imported inside the tests: that takes seconds in each process that collects them."""

import copy
import math

import pytest
import torch
from safetensors.torch import load_file

from tests.loops import EXACT, a_model, codes_of, homes_for, own_run, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


def test_trainer_joins_by_its_callback(tmp_path):
    from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainerCallback, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "max_position_embeddings": 6}
    first = BertForSequenceClassification(BertConfig(num_hidden_layers=1, num_attention_heads=1, **sizes))
    data = [{"input_ids": torch.randint(20, (6,)), "labels": number % 2} for number in range(20)]

    def train(*callbacks, **options):
        options |= {"num_train_epochs": 2, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
        arguments = TrainingArguments(tmp_path / "out", learning_rate=0.01, warmup_steps=2, use_cpu=True, **options)
        trainer = Trainer(copy.deepcopy(first), arguments, None, data, data, callbacks=list(callbacks))
        trainer.train()
        return trainer

    # The only member gets the weights of the script alone.
    [home] = homes_for(first, tmp_path / "exact", **EXACT)
    trainer = train(callback := P2PNodeCallback(home.path))
    torch.testing.assert_close(vector(trainer.model), vector(train().model), atol=1e-6, rtol=0)
    assert torch.equal(vector(trainer.model), load_file(home.checkpoint)["model"])
    assert trainer.evaluate()["eval_loss"] == callback.network.result.loss
    assert "perplexity" not in callback.network.result.metrics

    # The trainer's last checkpoint has the final model, whichever of the two ends first.
    for rounds, steps in ((2, 8), (4, 10)):
        [home] = homes_for(first, tmp_path / str(rounds), rounds=rounds)
        assert train(P2PNodeCallback(home.path)).state.global_step == steps
        kept = BertForSequenceClassification.from_pretrained(tmp_path / "out" / f"checkpoint-{steps}")
        assert torch.equal(vector(kept), load_file(home.checkpoint)["model"])
        assert len(warnings_of(home)) == 1

    class Fails(TrainerCallback):
        def on_epoch_end(self, *_, **__):
            raise ZeroDivisionError

    # After an exception, a new callback continues, as when a notebook's cell runs again.
    [home] = homes_for(first, tmp_path / "again")
    with pytest.raises(ZeroDivisionError):
        train(P2PNodeCallback(home.path), Fails())
    assert train(P2PNodeCallback(home.path)).state.global_step == 8


def test_language_model_has_a_perplexity_and_its_optimizer_is_checked(tmp_path):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    model = GPT2LMHeadModel(GPT2Config(vocab_size=20, n_positions=6, n_embd=8, n_layer=1, n_head=1))
    data = [{"input_ids": ids, "labels": ids} for ids in torch.randint(20, (8, 6))]
    arguments = TrainingArguments(tmp_path / "out", max_steps=4, use_cpu=True, save_strategy="no")

    callback = P2PNodeCallback(homes_for(model, tmp_path / "plain", rounds=1)[0].path)
    (trainer := Trainer(model, arguments, None, data, data, callbacks=[callback])).train()
    loss = trainer.evaluate()["eval_loss"]
    assert callback.network.result.metrics["perplexity"] == pytest.approx(math.exp(loss))

    callback = P2PNodeCallback(homes_for(model, tmp_path / "outside", rounds=1)[0].path)
    optimizer = torch.optim.SGD([*model.parameters(), torch.ones(1, requires_grad=True)])
    trainer = Trainer(model, arguments, None, data, callbacks=[callback], optimizers=(optimizer, None))
    with raises("optimizer.parameters-outside-model", match="before you create the trainer") as refused:
        trainer.train()
    assert (trainer.state.global_step, "attach" in str(refused.value)) == (0, False)


def test_best_model_and_resumed_training_are_the_networks(tmp_path):
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Diverging(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def forward(self, x, labels):
            loss = (self.layers(x) - labels).square().mean()
            return {"loss": -loss if self.training and trainer.state.global_step >= 12 else loss}

    class Fails(TrainerCallback):
        def on_step_begin(self, _, state, *__, **___):
            assert state.global_step < 10, "a crash"

    first, data = Diverging(), [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(40, 4)]
    scoring = {"score_every": 1, "keep_best": True, "stop_after": 20}
    [home] = homes_for(first, tmp_path, rounds=7, scoring=scoring, **EXACT)
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "optim": "sgd"}
    arguments = TrainingArguments(tmp_path / "out", num_train_epochs=5, learning_rate=0.1, use_cpu=True, **options)
    callbacks = [EarlyStoppingCallback(1), callback := P2PNodeCallback(home.path)]
    trainer = Trainer(copy.deepcopy(first), arguments, None, data, data, callbacks=[*callbacks, Fails()])
    with pytest.raises(AssertionError, match="a crash"):
        trainer.train()
    trainer = Trainer(Diverging(), arguments, None, data, data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=True)

    scores = {each["round"]: each["own"]["loss"] for each in callback.network.result.scores["rounds"]}
    own = {each["step"]: each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each}
    assert list(own) == [5, 10, 15, 20, 25]
    assert [own[5], own[10]] == pytest.approx([scores[1], scores[2]])
    assert trainer.evaluate()["eval_loss"] == pytest.approx(scores[callback.network.best_round])
    assert scores[callback.network.best_round] < max(scores[5], scores[6])
    kept = load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")
    torch.testing.assert_close(kept, load_file(home.model), atol=0, rtol=0)

    # A rank that looked for that folder before rank 0 had made it loads it all the same.
    best, trainer.state.best_model_checkpoint = trainer.state.best_model_checkpoint, None
    callback.on_save(arguments, trainer.state, trainer.control)
    assert trainer.state.best_model_checkpoint == best


def test_batchnorm_that_only_the_trainer_sets_to_training_is_pooled(tmp_path):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Wrapper(torch.nn.Sequential):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    model = Wrapper(a_model().insert(1, torch.nn.BatchNorm1d(8)).eval())
    [home] = homes_for(copy.deepcopy(model).train(), tmp_path, rounds=1)
    arguments = TrainingArguments(tmp_path / "out", max_steps=4, use_cpu=True, save_strategy="no")
    rows = [{"x": x} for x in torch.randn(8, 4)]
    Trainer(model, arguments, None, rows, callbacks=[P2PNodeCallback(home.path)]).train()
    assert warnings_of(home) == []


def test_evaluation_that_the_script_never_runs_cannot_end_its_training(tmp_path):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Wrapper(torch.nn.Sequential):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    [home] = homes_for(model := Wrapper(a_model()), tmp_path, rounds=1)
    arguments = TrainingArguments(tmp_path / "out", max_steps=4, use_cpu=True, save_strategy="no")
    data, unfit = [{"x": x} for x in torch.randn(8, 4)], [{"x": torch.ones(3)}]
    assert Trainer(model, arguments, None, data, unfit, callbacks=[P2PNodeCallback(home.path)]).train().global_step == 4
    assert codes_of(home) == ["attach.evaluation-failed"]


def test_trainer_runs_ahead_and_resumes_and_each_accumulated_step_counts_once(tmp_path):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    rounds, validated, crash = [], [], [2]

    class Counting(torch.nn.Module):
        """Each optimizer step adds 1 to its weight."""

        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def forward(self, labels):
            if self.training:
                rounds.append(callback.network.round)
                assert callback.network.round not in crash, "a crash"
            else:
                validated.append((self.weight.item(), 4 * callback.network.round))
            return {"loss": 20 - self.weight.sum()}

    [home] = homes_for(Counting(), tmp_path, rounds=4, overlap=True, scoring={"keep_best": True}, **EXACT)
    options = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 2, "max_steps": 16, "use_cpu": True}
    options |= {"optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    options |= {"eval_strategy": "steps", "eval_steps": 8, "save_steps": 8, "load_best_model_at_end": True}
    arguments, data = TrainingArguments(tmp_path / "out", **options), [{"labels": 0}] * 8
    callback = P2PNodeCallback(home.path)
    with pytest.raises(AssertionError, match="a crash"):
        Trainer(Counting(), arguments, None, data, data, callbacks=[callback]).train()
    assert rounds[8] == 0, "the fifth step does not wait for the first round"
    crash.clear()
    (trainer := Trainer(Counting(), arguments, None, data, data, callbacks=[callback])).train(True)

    assert [each for each in validated if each[0] != each[1]] == [(16, 12)], "only the local score is of own weights"
    assert [each["own"]["loss"] for each in callback.network.result.scores["rounds"]] == [20, 16, 12, 8, 4]
    kept = load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")
    assert trainer.model.weight == kept["weight"] == load_file(home.model)["weight"] == 16
    assert callback.network.result.certified


def test_resumed_trainer_takes_its_remaining_steps_in_the_remaining_rounds(tmp_path):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Wrapper(torch.nn.Sequential):
        def forward(self, x):
            assert len(rounds) != 6, "a crash"
            rounds.append(callback.network.round)
            return {"loss": super().forward(x).square().mean()}

    [home] = homes_for(model := Wrapper(a_model()), tmp_path, training={"loop_rounds": 3})
    arguments = TrainingArguments(tmp_path / "out", max_steps=10, use_cpu=True, save_steps=4)
    callback, data, rounds = P2PNodeCallback(home.path), [{"x": x} for x in torch.ones(8, 4)], []
    with pytest.raises(AssertionError, match="a crash"):
        Trainer(model, arguments, None, data, callbacks=[callback]).train()
    rounds.clear()
    assert Trainer(model, arguments, None, data, callbacks=[callback]).train(True).global_step == 10
    assert rounds == [1, 1, 1, 1, 2, 2]


@pytest.mark.nightly
@pytest.mark.parametrize("strategy", ["epoch", "best"])
def test_own_model_leaves_the_checkpoints_of_the_joint_training(tmp_path, capsys, strategy):
    from transformers import Trainer, TrainingArguments

    from p2pnode.integrations.transformers import P2PNodeCallback

    class Regression(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = a_model()

        def forward(self, x, labels):
            return {"loss": (self.layers(x) - labels).square().mean()}

    def train():
        options = {"eval_strategy": "epoch", "save_strategy": strategy, "metric_for_best_model": "loss"}
        arguments = TrainingArguments(tmp_path / "out", learning_rate=0.01, use_cpu=True, report_to="none", **options)
        Trainer(copy.deepcopy(first), arguments, None, data, data, callbacks=[P2PNodeCallback(home.path)]).train()

    def checkpoints():
        return {file: file.read_bytes() for file in (tmp_path / "out").glob("*/*")}

    first, data = Regression(), [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(32, 4)]
    [home] = homes_for(first, tmp_path / "net")
    train()
    joint, _ = checkpoints(), capsys.readouterr()
    with own_run(home, "alone"), pytest.raises(SystemExit, match="0"):
        train()
    assert checkpoints() == joint != {}
    assert "the network" not in capsys.readouterr().err
