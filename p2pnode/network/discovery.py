"""Finds members that moved within the local network, by multicast DNS (RFC 6762). `discovery = "mdns"` turns it on.

A node announces a service `_p2pnode._tcp` with its name, its port and the SHA-256 of its public key. Announcements are
not signed, so an announced address is only worth an attempt: the TLS handshake still proves the member's key. A false
announcement costs attempts and may hide a true one. It never replaces the address in the genesis.
"""

import asyncio
import hashlib
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, LinkError
from p2pnode.monitoring.log import Log
from p2pnode.protocols.header import PeerId

if TYPE_CHECKING:
    from zeroconf import ServiceStateChange, Zeroconf
    from zeroconf.asyncio import AsyncZeroconf

SERVICE = "_p2pnode._tcp.local."

ADDRESSES_MAX = 4
"""Announced addresses that are kept of one member, the newest ones. A machine has one on each of its networks."""

LOOKUPS_MAX = 16
"""Announcements that are resolved at once. Further ones are dropped meanwhile."""

_LOOKUP_MS = 3000


def fingerprint(public_key: str) -> str:
    """The name of a key, in hex as in the genesis, in announcements."""
    return hashlib.sha256(bytes.fromhex(public_key)).hexdigest()


class Discovery:
    """Announces this node and collects its peers' announcements, from `start` to `stop`. By default it does nothing.

    Raises:
        ConfigError: if `discovery` is on and its library is missing.
    """

    def __init__(self, me: PeerId, genesis: Genesis, config: NodeConfig, log: Log) -> None:
        if config.discovery == "mdns" and find_spec("zeroconf") is None:
            raise ConfigError(
                'discovery = "mdns" needs the library zeroconf',
                remedy='install the extra with pip install ".[discovery]" in the folder of p2pnode, or remove that '
                "line of node.toml",
                code="discovery.library-missing",
            )
        self._me = genesis.members[me]
        self._members = genesis.members
        self._config = config
        self._log = log
        self._peers = {fingerprint(one.public_key): PeerId(i) for i, one in enumerate(genesis.members) if i != me}
        self._announced: list[deque[str]] = [deque(maxlen=ADDRESSES_MAX) for _ in genesis.members]
        self._lookups: set[asyncio.Task[None]] = set()
        self._mdns: AsyncZeroconf | None = None

    async def start(self) -> None:
        """Begin on the interfaces of `listen`.

        Raises:
            LinkError: if they have no IPv4 multicast.
        """
        if self._config.discovery == "none":
            return
        from zeroconf import IPVersion, ServiceInfo, get_all_addresses  # type: ignore[attr-defined]
        from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

        host, port = split_address(self._config.listen)
        try:
            ips = get_all_addresses() if host in ("0.0.0.0", "::") else [socket.gethostbyname(host)]
            self._mdns = AsyncZeroconf(interfaces=ips, ip_version=IPVersion.V4Only)
        except OSError as error:
            raise LinkError(
                f'discovery = "mdns" cannot announce {host}: {error}',
                remedy="listen on an IPv4 address, or remove that line of node.toml",
                code="discovery.cannot-announce",
            ) from error
        properties = {"name": self._me.name, "key": fingerprint(self._me.public_key)}
        # Nobody can take a random name first, so there is no need to probe for conflicts.
        name = f"{secrets.token_hex(8)}.{SERVICE}"
        service = ServiceInfo(SERVICE, name, port=port, parsed_addresses=ips, properties=properties)
        await self._mdns.async_register_service(service, cooperating_responders=True)
        self._browser = AsyncServiceBrowser(self._mdns.zeroconf, SERVICE, handlers=[self._changed])

    async def stop(self) -> None:
        """Withdraw the announcement."""
        mdns, self._mdns = self._mdns, None
        if mdns is None:
            return
        await self._browser.async_cancel()
        for task in self._lookups:
            task.cancel()
        await asyncio.gather(*self._lookups, return_exceptions=True)
        await mdns.async_close()

    def hear(self, key: str, address: str) -> None:
        """Note that the key with this fingerprint is announced at an address."""
        peer = self._peers.get(key)
        if peer is not None and address != self._members[peer].address:
            with suppress(ValueError):
                self._announced[peer].remove(address)
            self._announced[peer].appendleft(address)

    async def reach(self, peer: PeerId, dial: Callable[[str | None], Awaitable[object]]) -> None:
        """Dial the peer's address in the genesis, and then its announced ones, the newest first, until one answers.

        Raises:
            OSError, LinkError: that of the address in the genesis.
        """
        try:
            await dial(self._members[peer].address)
        except OSError, LinkError:
            for address in tuple(self._announced[peer]):
                with suppress(OSError, LinkError):
                    await dial(address)
                    self._log.info("found elsewhere", peer=self._members[peer].name, address=address)
                    return
            raise

    def _changed(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change.name != "Removed" and len(self._lookups) < LOOKUPS_MAX:
            task = asyncio.create_task(self._resolve(zeroconf, name))
            self._lookups.add(task)
            task.add_done_callback(self._lookups.discard)

    async def _resolve(self, zeroconf: Zeroconf, name: str) -> None:
        from zeroconf import BadTypeInNameException, IPVersion
        from zeroconf.asyncio import AsyncServiceInfo

        with suppress(BadTypeInNameException):
            service = AsyncServiceInfo(SERVICE, name)
            if await service.async_request(zeroconf, _LOOKUP_MS) and service.port:
                for ip in service.parsed_addresses(IPVersion.V4Only):
                    self.hear(service.decoded_properties.get("key") or "", f"{ip}:{service.port}")
