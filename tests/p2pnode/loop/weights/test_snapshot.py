from pathlib import Path

import pytest
import torch

from p2pnode.loop.weights import snapshot
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.training.parameters.tensors import same
from tests.loops import homes_for
from tests.machines import require_linux

pytestmark = pytest.mark.long


def resident_bytes():
    require_linux()
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * 4096


def test_tensors_of_any_kind_come_back(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "FILE_BYTES_MIN", 0)
    monkeypatch.setattr(snapshot, "CHUNK", 5)
    tensors = [
        torch.randn(7, 3).bfloat16(),
        torch.tensor(2.0, dtype=torch.float64),
        torch.empty(0, 4),
        torch.randn(4, 3, 2, 2).to(memory_format=torch.channels_last),
        torch.arange(3),
        torch.rand(9) < 0.5,
    ]
    before, taken = [each.clone() for each in tensors], Snapshot.taken(tensors, tmp_path)
    for each in tensors:
        each.zero_()
    assert [taken.matches(index) for index in range(3)] == [False, False, True]
    taken.restore()
    assert all(map(same, tensors, before))


def test_large_copy_stays_out_of_memory(tmp_path):
    weight = torch.ones(2**13, 2**12)
    before = resident_bytes()
    taken = Snapshot.taken([weight], tmp_path)
    weight.zero_()
    taken.restore()
    assert resident_bytes() - before < weight.nbytes / 5
    assert weight.min() == 1


@pytest.mark.parametrize("overlap", [False, True])
def test_common_model_is_copied_only_if_the_node_changes_it_during_a_round(tmp_path, loop, monkeypatch, overlap):
    [home], copies, taken = homes_for(loop.model, tmp_path, overlap=overlap), [], Snapshot.taken
    monkeypatch.setattr(Snapshot, "taken", lambda *given: copies.append(None) or taken(*given))
    with loop.attach(home) as network:
        first = loop.vector
        loop.train(2)
        assert len(copies) == overlap
        with network.common_model():
            assert loop.vector.equal(first)
        assert not loop.vector.equal(first)
