import fcntl
import multiprocessing.connection
import os
import signal

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset, get_worker_info

import p2pnode
from p2pnode.config.site.home import Home
from p2pnode.training.datasets import read_ahead
from p2pnode.training.datasets.read_ahead import ReadAhead
from tests.loops import homes_for, warnings_of
from tests.small_trainer import X, Y, a_trainer, net

pytestmark = pytest.mark.long


class Augmented(TensorDataset):
    """Can be read only after it was opened."""

    opened = False

    def __getitem__(self, i):
        if not self.opened:
            raise OSError("closed")
        return X[i] + torch.randn(4), Y[i]


def trainer_with(home, *, opened, in_workers):
    data = Augmented(X, Y)
    data.opened = opened

    def start(_):
        get_worker_info().dataset.opened = in_workers

    loader = DataLoader(data, 10, num_workers=2, worker_init_fn=start, multiprocessing_context="fork")
    return a_trainer(data=loader, home=home)


def test_workers_read_the_nodes_own_batches_in_any_order_and_hold_no_lock(tmp_path):
    alone, ahead = (trainer_with(tmp_path, opened=opened, in_workers=True) for opened in (True, False))
    before = set(multiprocessing.active_children())
    with Home(tmp_path).pid.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        ahead.start_workers()
        for t in (0, 1, 0, 2, 17, 3):
            torch.testing.assert_close(batch := ahead.minibatch(t), alone.minibatch(t), rtol=0, atol=0)
            batch[0].zero_()
    assert Home(tmp_path).lock_owner_pid() is None
    assert (ahead.evaluate(15).samples, ahead.evaluate().samples) == (20, 40)
    ahead.close()
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")  # of a worker that ends badly
def test_rounds_read_in_order_and_report_a_change_that_the_workers_miss(tmp_path, monkeypatch):
    asked, batch = [], ReadAhead.batch
    monkeypatch.setattr(ReadAhead, "batch", lambda ahead, t: asked.append(t) or batch(ahead, t))
    (data := Augmented(X, Y)).opened = True
    [home] = homes_for(module := net(), tmp_path)
    home.config.write_text("compare = false\n" + home.config.read_text())  # The training at home has its own reader.
    loader, loss = DataLoader(data, 16, num_workers=1, multiprocessing_context="fork"), torch.nn.CrossEntropyLoss()
    p2pnode.fit(module, loader, loss, home.path, test=(X, Y), on_step=lambda _: setattr(data, "tensors", (-X, Y)))
    assert max(asked) == 11
    assert all(t >= max(asked[: index + 1]) - 1 for index, t in enumerate(asked)), "a jump restarts the workers"
    assert "its tensors changed in training" in warnings_of(home)[-1]


def test_node_takes_over_from_failed_workers_and_raises_the_data_sets_own_error(tmp_path):
    working, broken = (trainer_with(tmp_path, opened=opened, in_workers=False) for opened in (True, False))
    expected, before = working.step(0), set(multiprocessing.active_children())
    working.start_workers()
    assert working.step(0).equal(expected)
    assert "workers of its DataLoader failed" in working.notices.texts[0]
    assert set(multiprocessing.active_children()) <= before, "they end at once, and not in a later garbage collection"
    broken.start_workers()
    with pytest.raises(OSError, match=r"^closed\np2pnode was reading sample \d+ of Augmented [^\n]*$"):
        broken.step(0)


def test_a_killed_worker_raises_nothing_in_the_main_thread(tmp_path, monkeypatch, request):
    monkeypatch.setattr(torch.utils.data._utils, "MP_STATUS_CHECK_INTERVAL", 0.05)
    list(DataLoader(range(1), num_workers=1, multiprocessing_context="fork"))  # installs torch's handler of SIGCHLD
    alone, ahead = (trainer_with(tmp_path, opened=True, in_workers=True) for _ in range(2))
    before = set(multiprocessing.active_children())
    ahead.start_workers()
    request.addfinalizer(ahead.close)
    ahead.minibatch(0)
    for worker in set(multiprocessing.active_children()) - before:
        worker.kill()
        os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)
        signal.raise_signal(signal.SIGCHLD)
    for t in range(1, 9):
        torch.testing.assert_close(ahead.minibatch(t), alone.minibatch(t), rtol=0, atol=0)
    assert "workers of its DataLoader failed" in ahead.notices.texts[0]


def test_node_takes_over_if_shared_memory_is_full(tmp_path, monkeypatch):
    def refuse(_):
        raise RuntimeError("unable to allocate shared memory(shm): No space left on device (28)")

    monkeypatch.setattr(torch.Tensor, "share_memory_", refuse)
    monkeypatch.setattr(read_ahead, "PATIENCE_S", 60)
    alone, ahead = (trainer_with(tmp_path, opened=True, in_workers=True) for _ in range(2))
    ahead.start_workers()
    torch.testing.assert_close(ahead.minibatch(0), alone.minibatch(0), rtol=0, atol=0)
    assert "a larger /dev/shm" in ahead.notices.texts[0]


@pytest.mark.parametrize("resumed", [False, True])
def test_node_reads_by_itself_while_its_workers_hang(tmp_path, monkeypatch, resumed):
    alone, ahead = (trainer_with(tmp_path, opened=True, in_workers=True) for _ in range(2))
    before = set(multiprocessing.active_children())
    ahead.start_workers()
    ahead.minibatch(0)
    workers, reader = set(multiprocessing.active_children()) - before, ahead._batches._train_ahead
    for worker in workers:
        os.kill(worker.pid, signal.SIGSTOP)
    reader._patience_s = 0.01
    for t in range(1, 9):
        torch.testing.assert_close(ahead.minibatch(t), alone.minibatch(t), rtol=0, atol=0)
    assert "do not answer" in ahead.notices.texts[0]
    if resumed:
        for worker in workers:
            os.kill(worker.pid, signal.SIGCONT)
        reader._late.result(60)
        reader._patience_s = 60
        monkeypatch.setattr(reader, "_read", None)
        torch.testing.assert_close(ahead.minibatch(9), alone.minibatch(9), rtol=0, atol=0)
    sentinels = [os.dup(worker.sentinel) for worker in workers]
    ahead.close()
    for sentinel in sentinels:
        assert multiprocessing.connection.wait([sentinel], 60)
        os.close(sentinel)


def test_node_does_not_read_in_place_of_workers_that_still_start(tmp_path, monkeypatch):
    monkeypatch.setattr(read_ahead, "PATIENCE_S", 0)
    own_reads = []
    monkeypatch.setattr(ReadAhead, "_read", lambda _, t: own_reads.append(t))
    ahead = trainer_with(tmp_path, opened=True, in_workers=True)
    ahead.start_workers()
    ahead._batches._train_ahead.batch(0)
    ahead.close()
    assert (own_reads, ahead.notices.texts) == ([], [])


def test_node_waits_for_late_workers_if_only_they_can_read(tmp_path, monkeypatch):
    monkeypatch.setattr(read_ahead, "PATIENCE_S", 0)
    monkeypatch.setattr(read_ahead, "START_PATIENCE_S", 0)
    alone, ahead = (trainer_with(tmp_path, opened=opened, in_workers=True) for opened in (True, False))
    ahead.start_workers()
    torch.testing.assert_close(ahead.minibatch(0), alone.minibatch(0), rtol=0, atol=0)
    ahead.close()
