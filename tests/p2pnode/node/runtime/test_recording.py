"""A recording replays to the same decisions, without the vectors, the key or the machine."""

import asyncio
import json
import signal

import pytest
import uvloop

from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.recording import replay
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import LogBook, found_network, until
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.mark.parametrize("codec", [None, "int4"])
def test_recording_of_a_killed_node_under_attack_replays_to_the_same_actions(tmp_path, forks, codec):
    _, homes = found_network(tmp_path, 5, 1, steps=8, recipe={"codec": codec}, record=True, shutdown_grace_s=5.0)

    async def work():
        honest = [build_node(home, LogBook()) for home in homes[1:4]]
        attacker = build_node(homes[4], LogBook(), byzantine(homes[4], ["equivocate"], ["node4"]).tamper)
        runs = [asyncio.create_task(node.run()) for node in (*honest, attacker)]
        with forks.within(tmp_path) as start:
            process = start("run", homes[0].path)
            await until(lambda: homes[0].outbox.exists() and len(list(homes[0].outbox.iterdir())) > 2, "steps")
        assert process.code == -signal.SIGKILL
        await asyncio.wait_for(asyncio.gather(build_node(homes[0], LogBook()).run(), *runs[:3]), 60)
        attacker.stop()
        await runs[3]

    uvloop.run(work())
    recordings = [file for home in homes for file in sorted(home.recordings.glob("*"))]
    assert len(recordings) == 2 + 3, "of each run of each honest node"
    for file in recordings:
        done = replay(file)
        assert done.difference is None
        assert done.calls > 20
        assert done.actions > 20


def test_changed_decision_is_reported_with_its_line(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=3, record=True, shutdown_grace_s=0.1)
    uvloop.run(build_node(home, LogBook()).run())
    [file] = home.recordings.iterdir()
    assert replay(file).difference is None
    lines = file.read_text().splitlines()
    number = next(number for number, line in enumerate(lines) if '"CommitModel"' in line)
    lines[number] = lines[number].replace('"CommitModel","fields":[0', '"CommitModel","fields":[7')
    file.write_text("\n".join(lines) + "\n")
    line, recorded, found = replay(file).difference
    assert line == number + 1
    assert json.loads(recorded) != json.loads(found)


def test_recording_of_an_earlier_release_is_refused(tmp_path):
    (tmp_path / "file").write_text('["p2pnode recording 4", {}, {}]\n')
    with raises("recording.earlier-release", match="replay it with that release"):
        replay(tmp_path / "file")


@pytest.mark.parametrize("text", ["", "{}\n", '["p2pnode recording 5"]\n', "nonsense\n"])
def test_file_that_is_no_recording_is_rejected(tmp_path, text):
    (tmp_path / "file").write_text(text)
    with raises("recording.invalid"):
        replay(tmp_path / "file")
