import copy
import pickle
import random
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from p2pnode.loop.weights.snapshot import Snapshot
from tests.loops import EXACT, Loop, a_model, codes_of, homes_for, notes_of, results, started, vector, warnings_of
from tests.torchscript import needs_torchscript

pytestmark = pytest.mark.long


X = torch.ones(1, 4)


@torch.inference_mode()
def validate(model):
    output = model.eval()(X)
    model.train()
    return output


def save(model):
    return torch.cat([each.flatten() for each in model.state_dict().values()])


def checkpoint(model):
    validate(model)
    return save(model)


def average(model):
    (averaged := torch.optim.swa_utils.AveragedModel(a_model())).update_parameters(model)
    return vector(averaged)


@pytest.mark.parametrize("look", [validate, checkpoint, average])
def test_look_inside_a_round_has_the_common_model_and_leaves_training_alone(loop, home, look):
    alone = Loop(loop.model)
    with loop.attach(home) as network:
        common = copy.deepcopy(loop.train(4).model)
        loop.train(3)
        assert not network.common
        assert torch.equal(look(loop.model), look(common))
        assert network.common is (look is not average)
        loop.train(5)
    torch.testing.assert_close(loop.vector, alone.train(12).vector)
    assert warnings_of(home) == []
    [note] = notes_of(home)
    assert re.match(r"test_validation.py:\d+ .* show_common=False", note)


def test_weights_that_are_read_for_training_are_the_sites_own(loop, home):
    def reptile(loop):
        for number in range(4):
            before = copy.deepcopy(loop.model.state_dict())
            loop.train(3)
            if number == 1:
                validate(loop.model)
            after = loop.model.state_dict()
            if number < 3:
                loop.model.load_state_dict({name: before[name].lerp(after[name], 0.5) for name in before})
        return loop.vector

    alone = reptile(Loop(loop.model))
    with loop.attach(home):
        torch.testing.assert_close(reptile(loop), alone)
    assert warnings_of(home) == []


def test_checkpoint_without_a_validation_is_reported(loop, home):
    with loop.attach(home):
        assert torch.equal(loop.train(3).vector, save(loop.model))
    assert "reads this site's own weights" in notes_of(home)[0]


def test_explicit_common_model_needs_no_guessing(loop, home):
    with loop.attach(home, show_common=False) as network:
        for _ in range(2):
            common, own = loop.vector, loop.train(3).vector
            with network.common_model():
                assert torch.equal(loop.vector, common)
            assert torch.equal(checkpoint(loop.model), own)
            assert not loop.model._forward_pre_hooks
            loop.train()


def test_other_threads_and_copies_change_nothing(loop, home):
    with loop.attach(home):
        own = loop.train(3).vector
        results([started(checkpoint, loop.model)])
        checkpoint(loop.model._replicate_for_data_parallel())
        assert torch.equal(loop.vector, own)


def in_new_thread(job, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(job, *arguments).result()


def in_this_thread(job, *arguments):
    return job(*arguments)


def test_thread_with_the_id_of_the_ended_stepping_thread_does_not_get_the_common_model(loop, home):
    def steps():
        loop.train(3)
        return threading.get_ident()

    def look(wanted):
        if threading.get_ident() == wanted:
            return checkpoint(loop.model)
        # This thread keeps its id taken, so that the next one gets another.
        return in_new_thread(look, wanted) if threading.active_count() < 100 else checkpoint(loop.model)

    with loop.attach(home):
        ended, own = in_new_thread(steps), loop.vector
        assert torch.equal(in_new_thread(look, ended), own)
    assert "another thread takes the optimizer's steps" in warnings_of(home)[0]


def test_loop_that_continues_in_a_new_thread_has_its_own_weights_also_without_gradients(loop, home):
    def epoch():
        for _ in range(3):
            with torch.no_grad():
                seen.append(loop.model(X))
            loop.train()
        validate(loop.model)

    seen, alone = [], Loop(loop.model)
    with loop.attach(home) as network:
        in_new_thread(epoch)
        assert network.common
        epoch()
    torch.testing.assert_close(seen[3], alone.train(3).model(X))


@pytest.mark.parametrize("seed", range(3))
def test_training_does_not_depend_on_the_threads_of_its_passes_steps_and_validations(tmp_path, seed):
    def train(loop):
        chance = random.Random(seed)
        threads = [in_this_thread, in_new_thread, lambda *job: pool.submit(*job).result()]
        home_thread = in_this_thread

        def run(*job):
            return (chance.choice(threads) if chance.random() < 0.3 else home_thread)(*job)

        for step in range(1, 49):
            look = chance.choice(("before", "between")) if step % 8 in (3, 7) else None
            home_thread = chance.choice(threads) if step % 8 == 1 else home_thread
            run(validate, loop.model) if look == "before" else None
            for _ in range(2):
                loss = run(loop.loss)
                run(validate, loop.model) if look == "between" else None
                run(loss.backward)
            run(loop.optimizer.step)
            loop.optimizer.zero_grad()
        return loop.vector

    torch.manual_seed(seed)
    loop = Loop(a_model())
    [home] = homes_for(loop.model, tmp_path, rounds=6, local_steps=8, outer_lr=1.0, **EXACT)
    with ThreadPoolExecutor(1) as pool:
        alone = train(Loop(loop.model))
        with loop.attach(home):
            train(loop)
    torch.testing.assert_close(loop.vector, alone)


def test_training_pass_gets_the_own_weights_while_a_reader_is_inside_its_pass(loop, home):
    def epoch():
        loop.train(3)
        own = loop.vector
        validate(loop.model)
        return own

    def train_meanwhile(*_):
        handle.remove()
        in_new_thread(loop.loss)
        seen.append(loop.vector)

    seen = []
    with loop.attach(home):
        own = in_new_thread(epoch)
        handle = loop.model[-1].register_forward_hook(train_meanwhile)
        validate(loop.model)
    assert torch.equal(seen[0], own)


def test_other_threads_are_locked_out_while_the_weights_are_swapped(loop, home, monkeypatch):
    restore, entered = Snapshot.restore, []

    def probed(snapshot):
        entered.append(in_new_thread(lock.acquire, False))
        restore(snapshot)

    with loop.attach(home) as network, monkeypatch.context() as patch:
        lock = network._exchange.swapper.lock
        loop.train(3)
        patch.setattr(Snapshot, "restore", probed)
        validate(loop.model)
        loop.model(X)
        with network.common_model():
            pass
    assert entered == [False] * 4


def test_parts_and_compiled_models_are_followed(tmp_path):
    loop = Loop(a_model())
    parts, compiled = nn.ModuleDict({"one": loop.model}), torch.compile(loop.model, backend="eager")
    for number, (attached, called) in enumerate([(parts, loop.model), (compiled, compiled)]):
        [home] = homes_for(attached, tmp_path / str(number))
        loop.model = attached
        with loop.attach(home):
            loop.model, before = called, validate(called)
            assert torch.equal(validate(loop.train(3).model), before)
            assert not torch.equal(called(X), before)


def test_passes_of_every_step_have_the_own_weights_and_do_not_hide_validation(loop, home):
    with loop.attach(home):
        before = validate(loop.model)
        for _ in range(3):
            own = loop.train().vector
            with torch.no_grad():
                loop.model(X)
            assert torch.equal(save(loop.model), own)
        assert torch.equal(validate(loop.model), before)


def test_saving_after_frequent_validation_is_reported_and_has_a_remedy(loop, home):
    with loop.attach(home) as network:
        common = loop.vector
        validate(loop.train().model)
        with network.common_model():
            loop.model(X)
            assert torch.equal(save(loop.model), common)
        assert warnings_of(home) == []
        assert torch.equal(save(loop.model), common)
        [text] = warnings_of(home)
        assert codes_of(home) == ["attach.validates-own-weights"]
        assert "it comes too often" in text


def test_weights_that_the_script_swaps_in_are_validated(loop, home):
    smooth = a_model()
    with loop.attach(home):
        loop.train(3)
        for own, other in zip(loop.model.parameters(), smooth.parameters(), strict=True):
            own.data.copy_(other)
        for _ in range(2):
            assert torch.equal(validate(loop.model), validate(smooth))
        assert torch.equal(save(loop.model), vector(smooth))
        assert warnings_of(home) == []


def test_pruning_after_validation_stays(loop, home):
    with loop.attach(home):
        own = loop.train(3).vector
        validate(loop.model)
        loop.model[0].weight.data[0] = own[:4] = 0
        loop.model(X)
        assert torch.equal(loop.vector, own)
        assert codes_of(home)[0] == "attach.common-model-changed"


def test_step_without_a_pass_of_the_model_continues_from_the_own_weights(loop, home):
    with loop.attach(home):
        own = loop.train(2).vector
        validate(loop.model)
        loop.optimizer.step()
        assert torch.equal(loop.vector, own)


def test_script_can_keep_its_own_weights_in_view(loop, home):
    with loop.attach(home, show_common=False):
        own = loop.train(3).vector
        assert torch.equal(save(loop.model), own)


def test_copies_and_pickles_lack_the_hooks(loop, home):
    loop.model.register_forward_pre_hook(print)
    with loop.attach(home):
        copies = copy.deepcopy(loop.model), pickle.loads(pickle.dumps(loop.model))
        loop.train(12)
    for each in (*copies, loop.model):
        assert (list(each._forward_pre_hooks.values()), len(each._state_dict_pre_hooks)) == ([print], 0)
    assert torch.equal(vector(copies[0]), vector(copies[1]))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@needs_torchscript
def test_torchscript_works_inside_the_block_and_can_be_attached(loop, home, tmp_path):
    with loop.attach(home):
        loop.train(3)
        for exported in (torch.jit.trace(loop.model, X), torch.jit.script(loop.model)):
            assert torch.equal(exported(X), loop.model(X))
    loop.model = torch.jit.script(loop.model)
    assert loop.run(homes_for(loop.model, tmp_path / "scripted")[0]).finished


@pytest.mark.parametrize("look", [validate, checkpoint])
def test_look_between_a_pass_and_its_backward_leaves_the_gradient_alone(loop, home, look):
    alone = Loop(loop.model).train(3)
    alone.loss().backward()
    with loop.attach(home):
        loss = loop.train(3).loss()
        assert torch.equal(look(loop.model), look(alone.model))
        loss.backward()
        assert torch.equal(loop.model[0].weight.grad, alone.model[0].weight.grad)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@needs_torchscript
def test_model_may_begin_with_a_scripted_layer(loop, home):
    loop.model[0] = torch.jit.script(loop.model[0])
    with loop.attach(home):
        before = validate(loop.model)
        assert torch.equal(validate(loop.train(3).model), before)


def test_heads_that_train_in_turns_are_validated_with_the_common_model(tmp_path):
    model = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 1), nn.Linear(4, 1)])
    [home], loop = homes_for(model, tmp_path), Loop(model)
    with loop.attach(home):
        for head in (1, 2, 1):
            loop.model[head](loop.model[0](X)).backward()
            loop.optimizer.step()
            loop.optimizer.zero_grad()
        validate(loop.model[0])
        assert torch.equal(save(loop.model), vector(model))


def test_common_model_inside_evaluate_leaves_the_weights_that_the_node_scores(loop, home):
    def evaluate(model):
        given = vector(model)
        with network.common_model():
            kept.append(torch.equal(vector(model), given))
        return {"loss": 1.0}

    kept, network = [], loop.attach(home, evaluate=evaluate, show_common=False)
    with network:
        loop.train(12)
    assert all(kept)
    assert warnings_of(home) == []


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "error::torch.jit.TracerWarning")
@pytest.mark.parametrize("gradients", [False, True])
@pytest.mark.parametrize("validated", [False, True])
@needs_torchscript
def test_trace_records_only_the_model(loop, home, gradients, validated):
    with loop.attach(home):
        common, own = loop.vector, loop.train(3).vector
        if validated:
            validate(loop.model)
        with torch.set_grad_enabled(gradients):
            traced = torch.jit.trace(loop.model, X)
        assert "copy_" not in str(traced.inlined_graph)
        assert torch.equal(vector(traced), common if validated else own)
