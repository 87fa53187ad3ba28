import asyncio
import socket
import ssl
from contextlib import nullcontext, suppress

import pytest
import uvloop

from p2pnode.network.relay.outbound import hand_over
from p2pnode.network.tls import client_context, server_context
from tests.loopback import found_network


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("turns", [1, 2, 3])
@pytest.mark.parametrize("tls", [False, True])
def test_cancelled_connection_closes_its_descriptor_exactly_once(run, turns, tls):
    async def work():
        near, far = socket.socketpair()
        options = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "a"} if tls else {}
        connecting = asyncio.create_task(hand_over(near, asyncio.Protocol, options))
        for _ in range(turns):
            await asyncio.sleep(0)
        if not connecting.cancel():
            connecting.result()[0].abort()
        await asyncio.wait([connecting])
        with far:
            far.setblocking(False)
            async with asyncio.timeout(60):
                while await asyncio.get_running_loop().sock_recv(far, 4096):
                    pass
        return near.fileno()

    assert run(work()) == -1


@pytest.mark.long
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_handshake_that_is_cancelled_in_any_turn_reports_no_error_although_the_peer_answers_at_once(run, tmp_path):
    genesis, [home] = found_network(tmp_path, 1, 0)
    options, accepting = {"ssl": client_context(home, genesis), "server_hostname": ""}, server_context(home, genesis)

    async def work(turns):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        near, far = socket.socketpair()
        far.setblocking(False)
        with accepting.wrap_socket(far, server_side=True, do_handshake_on_connect=False) as peer:
            connecting = asyncio.create_task(hand_over(near, asyncio.Protocol, options))
            for _ in range(turns):
                await asyncio.sleep(0)
                with suppress(ssl.SSLWantReadError):
                    peer.do_handshake()
            if not connecting.cancel():
                connecting.result()[0].abort()
            await asyncio.wait([connecting])
        return errors, connecting.cancelled()

    errors, cancelled = zip(*(run(work(turns)) for turns in range(1, 9)), strict=True)
    assert not any(errors)
    assert (cancelled[0], cancelled[-1]) == (True, False), "the turns cover the whole handshake"


class Leaving(asyncio.Protocol):
    def connection_made(self, transport):
        transport.abort()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("tls", [False, True])
def test_connection_that_ends_as_it_opens_leaves_no_descriptor_to_close_again(run, tls):
    async def work():
        near, far = socket.socketpair()
        far.close()
        options = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "server_hostname": "a"} if tls else {}
        with pytest.raises(OSError) if tls else nullcontext():  # noqa: PT011  the loops name it differently
            await hand_over(near, Leaving, options)
        for _ in range(5):
            await asyncio.sleep(0)
        return near.detach()

    assert run(work()) == -1
