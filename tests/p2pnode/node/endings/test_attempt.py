"""The run's record keeps the error that has ended a script's node."""

import errno
import re
import sys

import pytest
import torch

import p2pnode
from p2pnode.cli.failures import failure_of
from p2pnode.errors import ConfigError, DiskError, disk_errors
from p2pnode.loop.background import node_thread
from p2pnode.node.endings import record
from p2pnode.node.endings.attempt import Attempt, is_failure
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for


@pytest.mark.long
@pytest.mark.parametrize("error", [KeyError("no such image"), KeyboardInterrupt()])
def test_error_of_a_loop_fails_its_run_and_an_interrupt_only_stops_it(tmp_path, error):
    [home] = homes_for(model := a_model(), tmp_path)
    with pytest.raises(type(error)), Loop(model).attach(home):
        raise error
    assert (failure_of(home) or "none").startswith("KeyError: 'no such" if error.args else "none")


@pytest.mark.long
def test_error_during_fit_fails_its_run(tmp_path):
    def on_step(*_):
        raise KeyError("no such image")

    [home] = homes_for(model := a_model(), tmp_path)
    data, loss = (torch.randn(64, 4), torch.randn(64, 1)), torch.nn.functional.mse_loss
    with pytest.raises(KeyError):
        p2pnode.fit(model, data, loss, home.path, metric=loss, on_step=on_step)
    assert "no such image" in failure_of(home)


@pytest.mark.parametrize(("code", "fails"), [(None, False), (0, False), (143, False), (1, True), ("loss is NaN", True)])
def test_exit_is_a_failure_unless_it_reports_success_or_a_signal(code, fails):
    assert is_failure(SystemExit(code)) == fails


@pytest.mark.long
def test_uncaught_error_fails_the_run_of_a_script_that_never_leaves_its_block(tmp_path, monkeypatch):
    [home] = homes_for(model := a_model(), tmp_path)
    with pytest.raises(KeyboardInterrupt), Loop(model).attach(home):  # noqa: PT012
        monkeypatch.setattr(sys, "last_value", KeyError("no such image"), raising=False)
        node_thread._stop_all()
        raise KeyboardInterrupt
    assert "no such image" in failure_of(home)


@pytest.mark.long
def test_error_that_stops_the_node_before_the_block_ends_fails_the_run(tmp_path):
    def evaluate(*_):
        raise KeyError("no such image")

    [home] = homes_for(model := a_model(), tmp_path)
    with pytest.raises(ConfigError), (loop := Loop(model)).attach(home, evaluate=evaluate):
        loop.train(3)
    assert "no such image" in failure_of(home)


@pytest.mark.parametrize("length", [0, 300, 9000])
def test_full_disk_still_records_the_error_if_that_fits_into_the_blocks_of_the_record(tmp_path, monkeypatch, length):
    def full(_, path, text):
        with disk_errors(path):
            raise OSError(errno.ENOSPC, "No space left on device")

    genesis, [home] = found_network(tmp_path, 1)
    with home.lock(), Attempt(home) as attempt:
        fits = length + 300 < 512 * home.state_of(genesis).stat().st_blocks
        monkeypatch.setattr(record, "write", full)
        attempt.end(error := DiskError("x" * length + "No space left on device"))
    found = record.read_record(home)
    assert (found.state, found.cause) == (("failed", str(error)) if fits else ("died", None))
    assert re.search("No space|disk space", found.error.text)
