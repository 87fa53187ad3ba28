"""Nodes among peers that send garbage, corrupt vectors or two stories, over real links."""

import asyncio
import time
from collections import Counter

import numpy as np
import pytest
import torch
import uvloop

from benchmarks.support.flood_client import FloodConnection
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.network import channels as lane_module
from p2pnode.network.channels import VectorChannel
from p2pnode.network.codec import Want, decode_evidence, encode_evidence
from p2pnode.node.steps.stragglers import StragglerDetector
from p2pnode.protocols.effects import Evidence
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import FLOAT32, Header, SignedHeader, Slot
from p2pnode.protocols.steps.effects import Received
from p2pnode.storage.signer import DurableSigner
from tests.loopback import found_network, until
from tests.running_nodes import RUN_S, make, run_all

pytestmark = pytest.mark.long


def test_non_finite_vectors_are_a_fault_of_their_sender_and_never_aggregated(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=5)

    async def work():
        drivers = [make(home) for home in homes]
        drivers[4].worker.trainer.step = lambda t: torch.full((drivers[4].core.engine.vectors.length,), torch.nan)
        runs = [asyncio.create_task(driver.run()) for driver in drivers]
        await until(lambda: all(driver._result is not None for driver in drivers[:4]), "four results", RUN_S)
        for driver in drivers:
            driver.stop()
        results = await asyncio.gather(*runs)
        for result, driver in zip(results[:4], drivers[:4], strict=True):
            assert result.steps == 5
            assert result.aggregated.get("node4", 0) == 0
            assert driver.faults.faults[4, Fault.MALFORMED] > 0
            assert {peer for peer, _ in driver.faults.faults} == {4}

    uvloop.run(work())


def test_lost_links_cause_no_byte_to_be_sent_twice(tmp_path, monkeypatch):
    """Every node needs all others, and each link is lost after every few vectors."""
    update, begun, bodies, cut = VectorChannel._body_updated, Counter(), Counter(), Counter()
    steps, every = 8, 3
    middles = Counter()

    def lossy(lane, nbytes):
        peer, drivers_mesh = lane.receiver.peer, lane.receiver.delegate
        bodies[drivers_mesh] += nbytes
        before = lane._incoming
        update(lane, nbytes)
        begun[drivers_mesh, peer] += before is not None and lane._incoming is None
        done, middle = begun[drivers_mesh, peer], lane._incoming is not None
        if done >= (cut[drivers_mesh, peer] + 1) * every and middle == (cut[drivers_mesh, peer] % 2 == 0):
            cut[drivers_mesh, peer] += 1
            middles[drivers_mesh] += middle
            asyncio.get_running_loop().call_soon(lane.close)

    monkeypatch.setattr(VectorChannel, "_body_updated", lossy)
    monkeypatch.setattr(lane_module, "_TURN_BYTES", 4096)
    monkeypatch.setattr(StragglerDetector, "deadline", lambda *_: 60.0)
    # A slow disk: links are lost and opened again between the core's decisions and their actions.
    monkeypatch.setattr(DurableSigner, "dirty", True)
    monkeypatch.setattr(DurableSigner, "flush", lambda signer: time.sleep(0.02))
    _, homes = found_network(tmp_path, 3, steps=steps)

    async def work():
        drivers = [make(home) for home in homes]
        results = await run_all(*drivers)
        assert [result.steps for result in results] == [steps] * 3
        for driver in drivers:
            assert driver._log.of("fault") == []
            vectors = 2 * steps * sum(one.sub_rounds(steps) for one in driver.core.engine.protocol.plan.exchanges)
            assert bodies[driver] == vectors * driver.core.engine.vectors.nbytes
            assert len(driver.mesh.partials) == 0
            assert sum(count for (where, _), count in cut.items() if where is driver) > middles[driver] > 0

    uvloop.run(work())


def test_corrupt_partial_vector_is_refetched_without_blame(tmp_path, monkeypatch):
    """A Byzantine node sends a corrupt beginning and disconnects. The honest peer that sends the rest is not blamed."""
    update, spoilt, wants = VectorChannel._body_updated, [], []

    def wrong(lane, nbytes):
        begun = lane._incoming
        if lane.receiver.delegate is victim and lane.receiver.peer == liar.mesh.me and not spoilt and begun is not None:
            begun.vector.view(np.uint8)[begun.filled] ^= 1
            spoilt.append(lane._pending[1])
            asyncio.get_running_loop().call_soon(lane.close)
        update(lane, nbytes)

    def keep_back(to, slot, digest, *rest):
        if to != victim.mesh.me or digest not in spoilt:
            stream(to, slot, digest, *rest)

    def overhear(peer, message):
        if isinstance(message, Want) and (peer, message.digest) == (honest.mesh.me, spoilt[0]):
            wants.append(message.offset)
        send(peer, message)

    monkeypatch.setattr(VectorChannel, "_body_updated", wrong)
    monkeypatch.setattr(lane_module, "_TURN_BYTES", 4096)
    _, homes = found_network(tmp_path, 3, steps=3)
    victim, honest, liar = drivers = [make(home) for home in homes]
    stream, send = liar.mesh.stream, victim.mesh.send
    liar.mesh.stream, victim.mesh.send = keep_back, overhear

    async def work():
        results = await run_all(*drivers)
        assert [result.steps for result in results] == [3] * 3
        assert results[0].aggregated == {"node0": 3, "node1": 3, "node2": 3}

    uvloop.run(work())
    first, *again = wants
    assert (first > 0, again) == (True, [0])
    assert all(driver._log.of("fault") == [] for driver in drivers)


def test_equivocating_node_is_banned_with_a_valid_proof(tmp_path):
    from p2pnode.testbed.attacks.byzantine_node import byzantine

    genesis, homes = found_network(tmp_path, 5, 1, steps=10)

    async def work():
        honest = [make(home) for home in homes[:4]]
        lying = make(homes[4], byzantine(homes[4], ["equivocate"], ["node4"]).tamper)
        runs = [asyncio.create_task(driver.run()) for driver in (*honest, lying)]
        results = await asyncio.wait_for(asyncio.gather(*runs[:4]), RUN_S)
        lying.stop()
        await runs[4]
        assert [result.steps for result in results] == [10] * 4
        assert all({peer for peer, _ in driver.faults.faults} == {4} for driver in honest)
        for driver in honest:
            assert [said["peer"] for said in driver._log.of("banned")] == ["node4"]
            reasons = [said["reason"] for said in driver._log.of("disconnected") if said["peer"] == "node4"]
            assert "banned for 60 s" in reasons

    uvloop.run(work())
    proofs = [file for home in homes[:4] for file in home.evidence.glob("*.evidence")]
    assert len(proofs) == 4, "those whom it told one story only hold one too"
    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    for file in proofs:
        assert file.name == "node4.equivocated.evidence"
        evidence = decode_evidence(file.read_bytes())
        assert (evidence.accused, evidence.holds(genesis.network, keys)) == (4, True)


def test_proof_survives_a_restart_and_reaches_new_peers_and_replaces_a_damaged_one(tmp_path):
    genesis, homes = found_network(tmp_path, 5, 1, steps=2)
    proofs = {liar: equivocation(genesis, homes, liar) for liar in (3, 4)}
    homes[0].evidence.mkdir()
    files = {liar: homes[0].evidence / f"node{liar}.equivocated.evidence" for liar in (2, 3, 4)}
    files[4].write_bytes(encode_evidence(proofs[4]))
    files[3].write_bytes(encode_evidence(proofs[3])[:-1])
    files[2].write_bytes(encode_evidence(proofs[4]))

    async def work():
        holder, other = make(homes[0]), make(homes[1])
        assert {said["file"] for said in holder._log.of("evidence discarded")} == {files[2].name, files[3].name}
        runs = [asyncio.create_task(driver.run()) for driver in (holder, other)]
        copy = homes[1].evidence / files[4].name
        await until(copy.exists, "the proof")
        assert decode_evidence(copy.read_bytes()) == proofs[4]
        assert other._log.of("fault") == [{"peer": "node4", "fault": "equivocated"}]
        assert other.status()["banned"] == ["node4"]
        assert not (homes[1].evidence / files[3].name).exists()
        holder._post(Received(1, Evidence(proofs[3])))
        await until(lambda: files[3].read_bytes() == encode_evidence(proofs[3]), "the new proof")
        for driver in (holder, other):
            driver.stop()
        await asyncio.gather(*runs)

    uvloop.run(work())


def equivocation(genesis, homes, liar):
    """Proof that a member signed two headers for one slot."""
    sign = NodeKey.load(homes[liar].key).sign
    headers = [Header(genesis.network, liar, Slot(0), FLOAT32, 10, bytes([value]) * 32) for value in (1, 2)]
    return Equivocation.of(*(SignedHeader(header, sign(header.proposal().statement)) for header in headers))


def test_member_that_sends_garbage_is_banned_within_ten_links_and_after_a_restart(tmp_path):
    genesis, homes = found_network(tmp_path, 5, 1, steps=30)

    async def work():
        honest = [make(home) for home in homes[1:]]
        runs = [asyncio.create_task(driver.run()) for driver in honest]
        liar = FloodConnection(homes[0], genesis, victim=1)
        await until(lambda: honest[0].core.engine.position.step >= 1, "a running network")
        links = 0
        while await liar.open():
            links += 1
            assert links <= 10
            await liar.send("control", b"\xff" * 64)
            await liar.closed("control")
        assert honest[0]._log.of("banned") == [{"peer": "node0", "seconds": 60.0}]
        assert honest[0].status()["banned"] == ["node0"]
        assert not await liar.open("control")
        assert [result.steps for result in await asyncio.wait_for(asyncio.gather(*runs), RUN_S)] == [30] * 4
        assert all({peer for peer, _ in driver.faults.faults} <= {0} for driver in honest)

    uvloop.run(work())
    again = make(homes[1])
    assert not again.is_allowed(0)
    assert all(again.is_allowed(peer) for peer in (2, 3, 4))
    data = bytearray(homes[1].peer_scores.read_bytes())
    data[-3] ^= 1
    homes[1].peer_scores.write_bytes(data)
    anew = make(homes[1])
    assert anew.is_allowed(0)
    assert anew._log.of("peer scores discarded") == [{"reason": "damaged, or of another network"}]


def test_links_lost_in_the_middle_of_a_frame_cost_no_score(tmp_path):
    """Crashes, restarts and bad links cause this, at any byte of a channel."""
    genesis, homes = found_network(tmp_path, 5, 1, steps=10, control_backlog_bytes_max=2**20)
    frame, head = b"\x00\x00\x01\x00" + b"half of it", bytes(40)

    async def work():
        driver = make(homes[1])
        running = asyncio.create_task(driver.run())
        peer = FloodConnection(homes[0], genesis, victim=1)
        await until(lambda: driver._log.of("node starts"), "the node")
        for turn in range(20):
            opened = await peer.open(*[("control",), ("bulk",), ()][turn % 3])
            while not opened:  # while it is not listening yet
                opened = await peer.open()
            for lane in peer.channels:
                await peer.send(lane, frame[: turn % 14] if lane == "control" else head[: 2 * turn])
            peer.leave()
        assert driver.faults.scores.score(0, 0.0) == 0.0
        assert len(driver.faults.scores) == 0
        assert driver.is_allowed(0)
        driver.stop()
        await running

    uvloop.run(work())
    assert not homes[1].peer_scores.exists()
