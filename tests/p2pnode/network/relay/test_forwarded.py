"""A relay behind a real nginx on loopback, with the command and the settings that the manual gives."""

import asyncio
import json
import os
import re
import shutil
import ssl
import subprocess
import time
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path

import aiohttp
import pytest

from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.site.home import Home
from p2pnode.network.relay import server
from p2pnode.network.relay.connect import check_relay
from p2pnode.network.relay.failures import Cause
from p2pnode.network.relay.forwarded import HEADER, caller_behind
from p2pnode.network.relay.greeting import PATH, RelayAnswer, RelayRequest, Request
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.testbed.testnet.testnet import free_ports
from tests.machines import require_linux
from tests.p2pnode.cli.operate.test_doctor_network import VALUES, bad_checks
from tests.p2pnode.cli.operate.test_relay import relay as relay_process
from tests.p2pnode.network.relay.test_connect import CALLER, echoed, echoing, route
from tests.relays import certificate_file, relaying

pytestmark = pytest.mark.long


PAGE = (Path(__file__).parents[4] / "docs/reference/relays.md").read_text(encoding="utf-8")
[BLOCK] = re.findall(r"```nginx\n(.*?)```", PAGE, re.DOTALL)
[OPTIONS] = re.findall(r"p2pnode relay relay (.*--trusted-proxy.*)", PAGE)
UPSTREAM, SITE = "127.0.0.1:7443", "www.example.org"
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")


@pytest.fixture
def nginx(tmp_path, monkeypatch):
    """Serves a block with TLS, for the relay at an address. Yields its own address."""
    if NGINX is None:
        pytest.skip("nginx is not installed; Debian's package is nginx-light")
    monkeypatch.setenv("SSL_CERT_FILE", str(pem := certificate_file(tmp_path / "site.pem", ip_address("127.0.0.1"))))

    @contextmanager
    def serving(block, upstream):
        address = f"127.0.0.1:{free_ports(1)[0]}"
        folders = (f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (settings := tmp_path / "nginx.conf").write_text(
            f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {''.join(folders)}"
            f"server {{ listen {address} ssl; ssl_certificate {pem}; ssl_certificate_key {pem};"
            f"{block.replace(UPSTREAM, upstream)} }} }}"
        )
        with subprocess.Popen([NGINX, "-p", tmp_path, "-c", settings, "-e", "stderr"]) as process:
            try:
                while not (tmp_path / "nginx.pid").exists():  # it writes the file once it listens
                    assert process.poll() is None, "nginx has ended"
                    time.sleep(0.01)
                yield address
            finally:
                process.kill()

    return serving


def public(relay, address):
    return replace(relay.url, address=address, secure=True, path="/p2pnode")


def session_from(host):
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(local_addr=(host, 0), ssl=ssl.create_default_context()))


def test_manuals_command_and_block_admit_a_site_and_tell_callers_apart(nginx, tmp_path):
    require_linux()
    upstream = f"127.0.0.1:{free_ports(1)[0]}"

    async def verdicts(url, hosts):
        """Each host keeps a listener there, and claims to be another one each time."""
        async with AsyncExitStack() as opened:
            for number, host in enumerate(hosts):
                session = await opened.enter_async_context(session_from(host))
                websocket = await session.ws_connect(f"{url}{PATH}", headers={HEADER: f"192.0.2.{number}"})
                opened.push_async_callback(websocket.close)
                request = Request(RelayRequest.LISTEN, CALLER.public_key, bytes([number]) * 32)
                await websocket.send_bytes(request.encode(await websocket.receive_bytes(), url.token, CALLER))
                yield RelayAnswer((await websocket.receive_bytes())[0])

    async def flood(url):
        return [verdict async for verdict in verdicts(url, ["127.0.0.2"] * 9 + ["127.0.0.3"])]

    with nginx(BLOCK, upstream) as address:
        options = OPTIONS.replace(UPSTREAM, upstream).replace(SITE, address).split()
        with relay_process(tmp_path / "relay", *options, "--connections", 8) as (_, text):
            assert str(url := RelayUrl.parse(text)) == f"wss://{address}/p2pnode"
            values = VALUES | {"training": VALUES["training"] | {"task": "regression", "local_batch": 1}}
            create_network(tmp_path, [MemberSpec(name, None, {}, relays=(text,)) for name in "abcd"], values)
            assert not bad_checks(Home(tmp_path / "a"))
            assert asyncio.run(flood(url)) == [RelayAnswer.GRANTED] * 8 + [RelayAnswer.FULL, RelayAnswer.GRANTED]


@pytest.mark.parametrize("passed_as", ["", "/", "/another/"])
def test_streams_and_probes_pass_whether_the_proxy_keeps_strips_or_replaces_the_path(nginx, passed_as):
    async def work():
        async with relaying() as relay, session_from("127.0.0.1") as session:
            with nginx(BLOCK, relay.url.address + passed_as) as address:
                async with echoing(url := public(relay, address)):
                    assert await echoed(route(url), data := os.urandom(2**19)) == data
                async with session.get(f"https://{address}/p2pnode/healthz") as answer:
                    assert json.loads(await answer.read()) == {"healthy": True}

    asyncio.run(work())


def test_site_learns_what_the_proxy_lacks(nginx):
    plain, lines = re.subn(r"\s+proxy_(http_version|set_header Upgrade|set_header Connection).*", "", BLOCK)

    async def work():
        async with relaying() as relay:
            with nginx(plain, relay.url.address) as address:
                failure = await check_relay(url := public(relay, address), CALLER)
                assert "drops the headers that open a WebSocket" in str(failure)
                assert sum(f"{line};" in BLOCK for line in re.findall("`(.*?)`", failure.remedy)) == lines == 3
                assert "path" in (await check_relay(replace(url, path="/wrong"), CALLER)).remedy
                relay.task.cancel()
                await asyncio.wait([relay.task])
                assert (await check_relay(url, CALLER)).cause is Cause.CLOSED

    asyncio.run(work())


@pytest.mark.parametrize("trusted", [True, False])
def test_flood_without_the_token_displaces_only_itself_behind_a_trusted_proxy(nginx, monkeypatch, trusted):
    require_linux()
    monkeypatch.setattr(server, "WAITING_MAX", 4)

    async def work():
        async with relaying(proxies=[ip_network("127.0.0.1")] * trusted) as relay:
            with nginx(BLOCK, relay.url.address) as address:
                url = f"{public(relay, address)}{PATH}"
                async with session_from("127.0.0.2") as stranger, session_from("127.0.0.3") as site:
                    challenge = await (waiting := await site.ws_connect(url)).receive_bytes()
                    flood = [await stranger.ws_connect(url) for _ in range(8)]
                    assert relay.refused["displaced"] == len(flood) + 1 - server.WAITING_MAX
                    request = Request(RelayRequest.CHECK, CALLER.public_key, bytes(32))
                    with suppress(OSError):
                        await waiting.send_bytes(request.encode(challenge, relay.url.token, CALLER))
                    return (await waiting.receive()).data == bytes([RelayAnswer.GRANTED])

    assert asyncio.run(work()) == trusted


@pytest.mark.parametrize(
    ("host", "headers", "caller"),
    [
        ("192.0.2.1", ["192.0.2.2"], "192.0.2.1"),
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", ["192.0.2.9, 192.0.2.2"], "192.0.2.2"),
        ("10.0.0.1", ["192.0.2.9", "2001:db8::1, 10.0.0.2"], "2001:db8::1"),
        ("10.0.0.1", ["192.0.2.9, unknown"], "10.0.0.1"),
        ("::ffff:10.0.0.1", ["::ffff:192.0.2.2"], "192.0.2.2"),
    ],
)
def test_caller_is_the_last_address_that_a_trusted_proxy_wrote(host, headers, caller):
    assert caller_behind(host, headers, [ip_network("10.0.0.0/8")]) == caller
