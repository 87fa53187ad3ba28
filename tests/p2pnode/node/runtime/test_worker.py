import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Member
from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import create_home
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.worker import Worker
from tests.loopback import LogBook, found_network, free_ports
from tests.running_nodes import run_all

pytestmark = pytest.mark.long


@pytest.mark.parametrize("recipe", [{"name": "consensus", "local_steps": 1, "patience": 0.1}, {"name": "jungle-rb"}])
def test_members_warn_if_the_run_ends_without_a_site_that_they_admitted(tmp_path, recipe):
    assert never_counted(tmp_path, recipe) == [["late"]] * 4


def test_node_that_missed_steps_cannot_know_who_counted_in_them(tmp_path, monkeypatch):
    def finish(worker, signed, original=Worker.finish):
        worker.work.missed = ((1, 1),)
        original(worker, signed)

    monkeypatch.setattr(Worker, "finish", finish)
    assert never_counted(tmp_path, {"name": "jungle-rb"}) == [[]] * 4


def never_counted(tmp_path, recipe):
    first, homes = found_network(tmp_path, 4, 1, steps=2, recipe=recipe, shutdown_grace_s=0.1)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    create_home(late := Home(tmp_path / "late"), "late", address, {}, address)
    change = ChangeDocument(network=first.network.hex(), add=(Member.load(late.member_card),))
    for home in homes:
        next_genesis(first, change, 0).save(home.genesis)
    logs = [LogBook() for _ in homes]

    async def work():
        await run_all(*map(build_node, homes, logs))

    uvloop.run(work())
    return [[one["peer"] for one in log.of("member never counted")] for log in logs]
