"""The other rank is imitated here. `tests/e2e/test_scripts.py` runs real ones."""

import asyncio
from unittest.mock import Mock

import pytest

from p2pnode.loop.distributed import ranks
from p2pnode.loop.weights.changes import checksum
from tests.loopback import until
from tests.loops import Loop, a_model, homes_for


def test_rank_that_attaches_alone_says_what_it_waits_for(monkeypatch, caplog):
    group = Mock(get_world_size=lambda: 2, new_group=lambda **_: asyncio.run(until(lambda: caplog.text)))
    monkeypatch.setattr(ranks, "distributed", group)
    monkeypatch.setattr(ranks, "LATE_S", 0)
    ranks.Ranks()
    assert "attach at every rank" in caplog.text
    assert "GLOO_SOCKET_IFNAME" in caplog.text


def test_ranks_that_cannot_connect_name_the_variable_of_the_interface(monkeypatch):
    refused = Mock(side_effect=RuntimeError("connectFullMesh failed"))
    monkeypatch.setattr(ranks, "distributed", Mock(get_world_size=lambda: 2, new_group=refused))
    with pytest.raises(RuntimeError, match="set GLOO_SOCKET_IFNAME"):
        ranks.Ranks()


@pytest.mark.long
def test_rank_whose_training_does_not_reach_rank_0_says_so(tmp_path, monkeypatch, caplog):
    loop = Loop(a_model())
    other = {checksum(Loop(loop.model).train(4).model.parameters()): 0}
    monkeypatch.setattr(ranks.Ranks, "numbers", lambda _, *values: [other.get(each, each) for each in values])
    loop.run(homes_for(loop.model, tmp_path)[0])
    assert "other weights than rank 0" in caplog.text


def test_rank_without_the_checkpoint_keeps_a_restored_copy_if_rank_0_resumes(tmp_path, monkeypatch):
    loop, restored = Loop(a_model()), Loop(a_model())
    before = restored.vector
    monkeypatch.setattr(ranks.Ranks, "numbers", lambda _, *values: [0] if values[0] is True else list(values))
    with pytest.raises(InterruptedError), loop.attach(homes_for(loop.model, tmp_path)[0], copies=[restored.model]):
        raise InterruptedError
    assert restored.vector.equal(before)
