"""Relays in the test's own event loop, honest and not."""

import asyncio
import datetime
import socket
from contextlib import asynccontextmanager

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pnode.config.relay_url import RelayUrl
from p2pnode.network.relay.connect import StreamEnd, connect, streams_of
from p2pnode.network.relay.server import Relay, new_token
from tests.loopback import PATIENCE_S


async def open_stream(route, seconds=10.0):
    """Connects without TLS, and returns a reader and a writer."""
    return streams_of(await connect(route, StreamEnd, None, None, seconds))


def linger_for_ever(monkeypatch):
    """Let no timer end a half-closed stream while a test waits, so that only an orderly end can."""
    for side in ("client", "server"):
        monkeypatch.setattr(f"p2pnode.network.relay.{side}._LINGER_S", 10 * PATIENCE_S)


class MeddlingRelay(Relay):
    """Forwards what `meddle(data, sink)` returns instead of each message: pairs of a sink and bytes.

    `carried` counts the bytes that came for each sink. `of_vectors` has the sinks of each link's second stream.
    """

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.meddle = lambda data, sink: [(sink, data)]
        self.carried, self.of_vectors, self._pairs = {}, set(), {}

    async def _call(self, end, request):
        if (pair := (request.key, request.target)) in self._pairs.values():
            self.of_vectors.add(end.websocket)
        self._pairs[end] = pair
        try:
            await super()._call(end, request)
        finally:
            del self._pairs[end]

    async def _forward(self, source, sink):
        relay, websocket = self, sink.websocket
        if source.websocket in self.of_vectors:
            self.of_vectors.add(websocket)

        class Meddled:
            close = websocket.close

            async def send_bytes(self, data):
                relay.carried[websocket] = relay.carried.get(websocket, 0) + len(data)
                for to, sent in relay.meddle(data, websocket):
                    await to.send_bytes(sent)

        try:
            await super()._forward(source, type(sink)(sink.visit, Meddled()))
        finally:
            self.carried.pop(websocket, None)


@asynccontextmanager
async def relaying(kind=Relay, tls=None, host="127.0.0.1", port=0, token=None, **options):
    """A relay, with its `url` and the `task` that serves it."""
    server, token = socket.create_server((host, port), backlog=1024), token or new_token()
    relay = kind(token, tls, **options)
    relay.url = RelayUrl(f"{host}:{server.getsockname()[1]}", token, tls is not None)
    relay.task = asyncio.create_task(relay.serve(server))
    try:
        await asyncio.sleep(0)
        yield relay
    finally:
        relay.task.cancel()
        await asyncio.wait([relay.task])


def behind(genesis, homes, *relays, keep=()):
    """The genesis with these relays for every member, and addresses only for those in `keep`. The homes get it."""
    urls = tuple(relay.url.text for relay in relays)
    members = tuple(
        member.model_copy(update={"relays": urls, "address": member.address if index in keep else None})
        for index, member in enumerate(genesis.members)
    )
    genesis = genesis.model_copy(update={"members": members})
    for home in homes:
        genesis.save(home.genesis)
    return genesis


def certificate_file(path, name):
    """Write a self-signed certificate of a DNS name or IP address, and its key, to one file."""
    key, subject = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={path.stem}")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, now - day, now + day)
    named = x509.DNSName(name) if isinstance(name, str) else x509.IPAddress(name)
    certificate = builder.add_extension(x509.SubjectAlternativeName([named]), False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + secret)
    return path
