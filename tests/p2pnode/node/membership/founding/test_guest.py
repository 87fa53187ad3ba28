"""A site against a founder that lies, and a founder among strangers."""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import reduce
from operator import getitem
from types import SimpleNamespace

import pytest

from p2pnode.cli.found.consent import Consent
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.tls import server_context
from p2pnode.node.membership.founding import host, messages
from p2pnode.node.membership.founding.guest import Guest, NoAnswer
from p2pnode.node.membership.founding.messages import Reply
from p2pnode.node.membership.founding.roll import Memory, Roll
from p2pnode.node.membership.founding.terms import START_BYTES_MAX, Terms
from p2pnode.storage.homes.kept_models import file_digest
from tests.loopback import PATIENCE_S, found_network
from tests.raising import raises

pytestmark = pytest.mark.long


MODEL = {"parameters": 1, "layout": "a" * 64, "start": "b" * 64}


class Founder:
    def __init__(self, folder):
        draft, (self.home, _) = found_network(folder, 2, training={"task": "own", "model": MODEL}, start=b"w" * 10**6)
        self.terms = Terms(draft, 10**6, file_digest(self.home.start))
        self.key, self.address = NodeKey.load(self.home.key), draft.members[0].address
        memory = Memory().inviting(self.terms, ["node1"], (), 2**33, 60)
        self.roll = Roll(self.terms, self.key.public_key, memory, lambda _: None, lambda *_: None)

    @asynccontextmanager
    async def serving(self, expected=None):
        """Gives a guest that expects this key."""
        tls = server_context(self.home, self.terms.draft)
        tls.verify_mode = ssl.CERT_NONE
        secret = bytes.fromhex(self.roll.memory.seats[0].secret)
        async with host.Host(self.roll, self.key, tls, lambda: self.home.start).listening(self.address, (), print):
            yield Guest(NodeKey.generate(), secret, expected or self.key.public_key, self.address, ())

    def asked(self, ask, expected=None):
        async def work():
            async with self.serving(expected) as guest:
                return await ask(guest)

        return asyncio.run(work())


@pytest.fixture
def founder(tmp_path):
    return Founder(tmp_path / "net")


def test_secret_is_never_sent_to_another_key(founder):
    requests = []
    founder.roll.seat_of = lambda request, _: requests.append(request)
    with raises("invitation.no-answer", NoAnswer, match="another key"):
        founder.asked(lambda guest: guest.offer(0), NodeKey.generate().public_key)
    assert requests == []


@pytest.mark.parametrize("place", ["rule", "task", "name", "previous", "start_bytes", "refusal"])
def test_offer_can_name_no_code_no_path_no_earlier_model_and_no_endless_file(founder, tmp_path, place):
    code = tmp_path / "code.py"
    code.write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()\ndef f(vectors): return vectors[0]\n")
    genesis, reply = founder.terms.draft.model_dump(mode="json"), {}
    table, value, refusal = {
        "rule": (genesis["recipe"], f"{code}:f", "settings.invalid"),
        "task": (genesis["training"], f"{code}:f", "settings.invalid"),
        "name": (genesis["members"][1], "../up", "settings.invalid"),
        "previous": (genesis, {"network": "c" * 64, "steps": 1, "first": "c" * 64}, "invitation.invalid-offer"),
        "start_bytes": (reply, START_BYTES_MAX + 1, "invitation.invalid-reply"),
        "refusal": (reply, "run this command", "invitation.invalid-reply"),
    }[place]
    table[place] = value
    offer = Reply(genesis=genesis, start_bytes=1, start_digest="d" * 64)
    founder.roll.answer = lambda *_: offer.model_copy(update=reply)
    with raises(refusal, match=None if place == "previous" else place):
        founder.asked(lambda guest: guest.offer(0))
    assert not (tmp_path / "ran").exists()


def test_offer_may_have_the_weights_of_a_model_of_billions():
    assert Reply(start_bytes=4 * 72 * 10**9, start_digest="d" * 64).start_bytes > 2**33


def test_initial_weights_arrive_whole_and_must_be_the_offered_ones(founder, tmp_path):
    def fetch(guest):
        return guest.fetch_start(founder.terms, tmp_path / "start", 0, lambda _: None)

    founder.asked(fetch)
    assert (tmp_path / "start").read_bytes() == founder.home.start.read_bytes()
    founder.home.start.write_bytes(b"x" * 2 * 10**6)
    with raises("invitation.other-initial-weights"):
        founder.asked(fetch)
    assert (tmp_path / "start").stat().st_size == 10**6
    with raises("disk.no-room-for-weights"):
        founder.asked(
            lambda guest: guest.fetch_start(replace(founder.terms, start_bytes=2**60), tmp_path / "s", 0, print)
        )


def test_idle_and_garbled_connections_are_dropped_and_keep_no_site_out(founder, monkeypatch):
    monkeypatch.setattr(host, "STRANGERS_MAX", 4)
    monkeypatch.setattr(host, "_REQUEST_S", 10 * PATIENCE_S)  # so only newer connections can end the idle ones

    async def ask(guest):
        idle = [await asyncio.open_connection(*split_address(founder.address)) for _ in range(12)]
        for garbage in (b"\xff" * 4, b"\0\0\0\2{}", b"\0\0\x40\0" + b"[" * 2**14):
            idle.append(await asyncio.open_connection(*split_address(founder.address), ssl=guest._tls))
            idle[-1][1].write(garbage)
        terms = await guest.offer(0)
        async with asyncio.timeout(PATIENCE_S):
            ends = await asyncio.gather(*(one.read() for one, _ in idle[:8]), return_exceptions=True)
        for _, writer in idle:
            writer.transport.abort()
        return terms, ends

    terms, ends = founder.asked(ask)
    assert terms == founder.terms
    assert all(end == b"" or isinstance(end, ConnectionError) for end in ends)


def test_other_release_is_named(founder):
    founder.roll.answer = lambda *_: Reply(version=messages.FORMAT.version + 1)
    with raises("invitation.other-release"):
        founder.asked(lambda guest: guest.offer(0))


def offered(values):
    async def ask(*_):
        return Reply(genesis=values)

    guest = Guest(NodeKey.generate(), bytes(16), bytes(32), "127.0.0.1:1", ())
    guest._ask = ask
    return asyncio.run(guest.offer(0))


def texts_in(value, path=()):
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from texts_in(inner, (*path, key))
    elif value is None or isinstance(value, str):
        yield path


def test_no_long_text_in_an_offer_is_examined_or_repeated(tmp_path):
    text = found_network(tmp_path, 1, training={"task": "own", "model": MODEL})[0].text
    for *path, last in texts_in(json.loads(text)):
        values = json.loads(text)
        reduce(getitem, path, values)[last] = f"a{' ' * 3000}b"
        with raises("settings.invalid", match=r"at most|wrong form|it must be") as refusal:
            offered(values)
        assert len(str(refusal.value)) < 1000, last


def test_plug_in_that_an_offer_names_waits_for_the_consent(tmp_path, monkeypatch):
    genesis, (home,) = found_network(tmp_path, 1)
    values, loaded = genesis.model_dump(mode="json"), []
    values["recipe"]["rule"] = "nnm + Some_Rule=3"
    monkeypatch.setattr("p2pnode.aggregation.plugins.discover", lambda _: {"some-rule": SimpleNamespace(dist=None)})
    monkeypatch.setattr("p2pnode.aggregation.plugins.load", lambda _, name: loaded.append(name))
    terms, config = offered(values), NodeConfig.load(home.config)
    for consent, code, imports in (
        (Consent(), "consent.no-terminal", []),
        (Consent(yes=True), "plugin.invalid", ["some-rule"]),
    ):
        with raises(code):
            consent.review(home, config, terms, [], pytest.fail, "")
        assert loaded == imports


def test_ctrl_c_ends_the_founder_also_at_the_moment_when_a_site_accepts(founder):
    """The cancellation comes together with the result that the founder waits for."""

    async def interrupted():
        serving = host.Host(founder.roll, founder.key, None, lambda: founder.home.start)
        changed = serving._changed
        waiting = asyncio.create_task(serving.until(changed.is_set))
        for _ in range(3):
            await asyncio.sleep(0)
        changed.set()
        waiting.cancel()
        await asyncio.wait([waiting])
        return waiting.cancelled()

    assert asyncio.run(interrupted())
