import io

import pytest
import torch
from torch.optim import Adam
from torch.optim.lr_scheduler import StepLR

from p2pnode.legacy.formats import NewerFormat
from p2pnode.training.optimizers import rollback
from tests.low_bit import LowBit
from tests.raising import raises
from tests.small_trainer import a_trainer, advance


def adam(module):
    return (made := Adam(module.parameters(), 0.1)), StepLR(made, 3, 0.9)


def low_bit(module):
    return LowBit(module.parameters())


@pytest.mark.long
@pytest.mark.parametrize("make", [adam, low_bit])
@pytest.mark.parametrize("folder", [".", "missing"])
def test_state_on_disk_undoes_a_step_and_resumes_a_run(monkeypatch, tmp_path, folder, make):
    expected = advance(a_trainer(optimiser=make, local_steps=2), range(2)).step(2)
    monkeypatch.setattr(rollback, "MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr(rollback, "_APART_BYTES_MIN", 16)
    trainer, restarted = (a_trainer(optimiser=make, local_steps=2, home=tmp_path / folder) for _ in range(2))
    advance(trainer, range(2)).step(7)
    assert (trainer._optimiser._adopted._file is None) == (folder == "missing")
    state = trainer.state()
    assert ("optimiser.5" if make is adam else "optimiser.1") in state
    restarted.restore(state)
    assert trainer.step(2).equal(expected)
    assert restarted.step(2).equal(expected)
    assert not list(tmp_path.iterdir())


def test_steps_and_checkpoints_use_the_optimizers_own_memory(monkeypatch):
    monkeypatch.setattr(rollback, "_APART_BYTES_MIN", 16)
    trainer = advance(a_trainer(optimiser=adam, local_steps=2), [0])
    first = trainer.local_state()["optimiser.0"]
    assert advance(trainer, [1]).local_state()["optimiser.0"].data_ptr() == first.data_ptr()


def test_first_version_resumes_and_a_newer_one_is_refused():
    trainer, restarted = advance(a_trainer(optimiser=adam), range(5)), a_trainer(optimiser=adam)
    settings, state = rollback.unpack(trainer.state())
    (state["schedule"],) = state.pop("schedules")

    def checkpoint(**version):
        torch.save({"settings": settings, "state": state, **version}, file := io.BytesIO())
        return {"model": trainer.vector, "optimiser": torch.frombuffer(file.getbuffer(), dtype=torch.uint8)}

    restarted.restore(checkpoint())
    assert restarted.step(6).equal(trainer.step(6))
    with raises("file.newer-format", NewerFormat, match="optimizer state format 3"):
        restarted.restore(checkpoint(version=3))


def test_state_on_an_accelerator_is_not_copied_there(monkeypatch, tmp_path):
    class OnGpu(torch.Tensor):
        is_cpu = False

        def clone(self):
            raise MemoryError

        def cpu(self):
            return self.as_subclass(torch.Tensor)

    monkeypatch.setattr(rollback, "MEMORY_BYTES_MAX", 0)
    moments = torch.rand(2**15)
    assert rollback.SavedState([moments.as_subclass(OnGpu)], tmp_path).read()[0].equal(moments)
