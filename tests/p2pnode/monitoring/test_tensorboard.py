import asyncio
import threading
from unittest.mock import Mock

import pytest

from p2pnode.errors import DiskError
from p2pnode.monitoring.tensorboard import Scalars, writing_metrics
from tests.raising import raises

pytestmark = pytest.mark.long


STATUS = {"step": 3, "steps": 300, "accuracy": None, "loss": None, "phases": {"gradient": 0.5, "idle": 300.25}}


def series(folder):
    """Tag → [(step, value)], as TensorBoard reads a node's folder."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator  # slow to load

    events = EventAccumulator(str(folder))
    events.Reload()
    return {tag: [(event.step, event.value) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def test_each_new_step_and_each_new_evaluation_is_written_once(tmp_path):
    scalars = Scalars(tmp_path / "board", "node0")
    evaluated = STATUS | {"accuracy": 0.75, "loss": 1.5}
    for status in (STATUS, STATUS, evaluated, evaluated | {"step": 300}, STATUS | {"step": 200}):
        scalars.note(status)
    scalars.close()
    assert series(tmp_path / "board" / "node0") == {
        "seconds/gradient": [(3, 0.5), (3, 0.5), (300, 0.5)],
        "seconds/idle": [(3, 300.25), (3, 300.25), (300, 300.25)],
        "test/accuracy": [(3, 0.75), (300, 0.75)],
        "test/loss": [(3, 1.5), (300, 1.5)],
    }


def test_long_run_gets_a_bounded_number_of_even_points_and_its_last_one(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pnode.monitoring.tensorboard._POINTS_MAX", 4)
    scalars = Scalars(tmp_path, "node0")
    for step in range(1, 301):
        scalars.note(STATUS | {"step": step, "loss": 1 / step}, last=step == 300)
    scalars.close()
    assert [step for step, _ in series(tmp_path / "node0")["test/loss"]] == [1, 76, 151, 226, 300]


def test_unwritable_folder_and_missing_library_are_reported_with_a_remedy(tmp_path, monkeypatch):
    (tmp_path / "board").touch()
    with pytest.raises(DiskError, match=r"Remedy: "):
        Scalars(tmp_path / "board", "node0")
    monkeypatch.setattr("p2pnode.monitoring.tensorboard.find_spec", lambda name: None)
    with raises("tensorboard.not-installed", match=r"pip install 'p2pnode\[tensorboard\]'"):
        Scalars(tmp_path, "node0")


def test_folder_that_stalls_holds_neither_the_event_loop_nor_its_end(tmp_path, monkeypatch):
    resume, resumed = threading.Event(), []
    monkeypatch.setattr("p2pnode.monitoring.tensorboard._LAST_POINT_S", 0.01)
    monkeypatch.setattr("p2pnode.monitoring.tensorboard.Scalars", lambda *_: resumed.append(resume.wait(30)) or Mock())

    async def run():
        async with writing_metrics(lambda: STATUS, "node0", Mock(), tmp_path):
            await asyncio.sleep(0)

    asyncio.run(run())
    assert not resumed
    resume.set()
