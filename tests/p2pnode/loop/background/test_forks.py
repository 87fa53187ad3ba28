import socket

import pytest
import torch
from torch.utils.data import DataLoader

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import split_address
from tests.loops import Loop, a_model, homes_for

pytestmark = pytest.mark.long


def test_workers_of_a_loader_do_not_keep_the_nodes_port(tmp_path):
    loop = Loop(a_model())
    [home] = homes_for(loop.model, tmp_path)
    loader = DataLoader(torch.arange(12), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
    with loop.attach(home):
        for _ in loader:
            loop.train()
    with socket.create_server(split_address(Genesis.load(home.genesis).members[0].address)):
        assert len(list(loader)) == 12
