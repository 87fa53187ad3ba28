"""Signatures are checked in threads, and only valid ones are remembered."""

import threading
from collections import Counter

import pytest
import uvloop

from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.node.runtime import build
from p2pnode.node.steps import signature_checks as certificate_checks
from p2pnode.protocols.effects import Certificate
from p2pnode.protocols.header import SignedHeader, Slot
from p2pnode.protocols.steps.effects import Received
from tests.loopback import found_network
from tests.running_nodes import make, run_all


@pytest.mark.parametrize("at_least", [1, 10**6])
def test_certificates_that_arrive_together_are_checked_in_threads(tmp_path, monkeypatch, at_least):
    _, homes = found_network(tmp_path, 4, steps=3)
    loop, beside = Counter(), Counter()

    class WatchedRing(SignatureVerifier):
        def __call__(self, member, statement, signature, /):
            here = threading.current_thread() is threading.main_thread()
            (loop if here else beside)[statement.partition(b"/v1")[0]] += 1
            return super().__call__(member, statement, signature)

    monkeypatch.setattr(build, "SignatureVerifier", WatchedRing)
    monkeypatch.setattr(certificate_checks, "_AHEAD_MIN", at_least)
    monkeypatch.setattr(certificate_checks, "_CHECKERS", 2)
    drivers = [make(home) for home in homes]
    results = uvloop.run(run_all(*drivers))
    assert [result.steps for result in results] == [3] * 4
    assert [driver._log.of("fault") for driver in drivers] == [[]] * 4
    if at_least > 1:
        assert not beside
        assert loop[b"p2pnode/echo"] >= 4 * 3 * 3, "the origins', and those of certificates"
    else:
        assert beside[b"p2pnode/echo"] > 0
        assert loop[b"p2pnode/echo"] < beside[b"p2pnode/echo"], "but for the origins' and those of slots to come"


def test_only_valid_signatures_enter_the_cache(tmp_path, monkeypatch):
    """A batch of certificates, four of them with one wrong signature."""
    _, homes = found_network(tmp_path, 4, steps=3)
    monkeypatch.setattr(certificate_checks, "_AHEAD_MIN", 1)
    monkeypatch.setattr(certificate_checks, "_CHECKERS", 2)
    driver, keys = make(homes[0]), [NodeKey.load(home.key) for home in homes]

    def certificate(origin, wrong=None):
        header = driver.core.party.header(origin, Slot(0), bytes(32))
        signatures = [keys[origin].sign(header.proposal().statement)]
        signatures += [keys[member].sign(header.echo().statement) for member in range(1, 4)]
        if wrong is not None:
            signatures[wrong] = signatures[wrong][::-1]
        return Certificate(SignedHeader(header, signatures[0]), tuple(enumerate(signatures[1:], start=1)))

    async def ahead(*certificates):
        steps = driver._drivers.all[1]
        await steps.prepare([Received(1, each) for each in certificates])
        return [[steps._verifier._keys.known(signed) for signed in each.signed_by()] for each in certificates]

    bad = [certificate(2, wrong) for wrong in range(4)]
    assert uvloop.run(ahead(certificate(1), *bad)) == [[True] * 4] + [[False] * 4] * 4
    driver._signer.close()


def test_certificates_outside_the_current_slots_are_not_checked(tmp_path, monkeypatch):
    _, homes = found_network(tmp_path, 4, steps=3)
    driver = make(homes[0])
    echoes = tuple((member, bytes(64)) for member in range(3))

    def ahead(step, echoes=echoes):
        signed = SignedHeader(driver.core.party.header(1, Slot(step), bytes(32)), bytes(64))
        return certificate_checks._awaits(driver.core.engine.protocol, Certificate(signed, echoes))

    assert ahead(0)
    assert ahead(1)
    assert not ahead(2)
    assert not ahead(0, echoes * 2)
    driver._signer.close()
