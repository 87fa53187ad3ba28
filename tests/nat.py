"""Sites behind NAT, in network namespaces with no route out, and an HTTP proxy for those that must use one.

Site i (from 1) is `inside(i)` behind its own router, and `outside(i)` on the public segment. The host "public" is
`PUBLIC`. Routers let connections out, and none in but to an open port.
"""

import asyncio
import itertools
import os
import shutil
import subprocess
import sys
from base64 import b64encode
from contextlib import suppress

import pytest

PROXY_PORT = 3128
PROXY_LOGIN = "site:open sesame"

_RULES = """
table ip router {{
  chain open {{ type nat hook prerouting priority dstnat; {open} }}
  chain masked {{ type nat hook postrouting priority srcnat; oifname "wan" masquerade; }}
  chain own {{ type filter hook input priority filter; iifname "wan" drop; }}
  chain through {{
    type filter hook forward priority filter; policy drop;
    ct state established,related accept; ct status dnat accept; iifname "lan" {out} accept;
  }}
}}
"""

_numbers = itertools.count()


def _available():
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft", "unshare"))):
        return False
    return subprocess.run(["unshare", "--net", "nft", "add", "table", "ip", "t"], capture_output=True).returncode == 0


class Nat:
    """`open_ports` maps a site to the port that its router forwards. `proxied` sites reach nothing but the proxy."""

    PUBLIC = "198.51.100.254"

    def __init__(self, sites, open_ports=None, proxied=()):
        self._sites, self._open_ports, self._proxied = range(1, sites + 1), open_ports or {}, set(proxied)
        self._prefix = f"p2pnat{os.getpid()}-{next(_numbers)}"
        self._places = ["public", *self._sites, *(f"r{site}" for site in self._sites)]
        self._proxy = None

    def inside(self, site):
        return f"10.0.{site}.2"

    def outside(self, site):
        return f"198.51.100.{site}"

    def namespace(self, where):
        return f"{self._prefix}-{where}"

    def command(self, where, *arguments):
        """The command line that runs a program at a site, or at "public"."""
        return ["ip", "netns", "exec", self.namespace(where), *map(str, arguments)]

    def environment(self, where):
        """This process' environment, with the site's proxy and no other."""
        own = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        proxy = f"http://{PROXY_LOGIN.replace(' ', '%20')}@{self.PUBLIC}:{PROXY_PORT}"
        return own | ({"HTTPS_PROXY": proxy} if where in self._proxied else {})

    def __enter__(self):
        try:
            self._build()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error):
        if self._proxy is not None:
            self._proxy.kill()
            self._proxy.communicate()
        lines = "".join(f"netns delete {self.namespace(where)}\n" for where in self._places)
        subprocess.run(["ip", "-force", "-batch", "-"], input=lines, text=True, capture_output=True)

    def _ip(self, where, *lines):
        inside = [] if where is None else ["-n", self.namespace(where)]
        subprocess.run(["ip", *inside, "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)

    def _build(self):
        def up(device, address):
            return f"address add {address}/24 dev {device}", f"link set {device} up"

        self._ip(None, *(f"netns add {self.namespace(where)}" for where in self._places))
        self._ip("public", "link set lo up", "link add segment type bridge", *up("segment", self.PUBLIC))
        for site in self._sites:
            router, gateway = f"r{site}", f"10.0.{site}.1"
            self._ip(
                router,
                f"link add wan type veth peer name port{site} netns {self.namespace('public')}",
                f"link add lan type veth peer name eth0 netns {self.namespace(site)}",
                *up("wan", self.outside(site)),
                *up("lan", gateway),
            )
            self._ip("public", f"link set port{site} master segment up")
            self._ip(site, "link set lo up", *up("eth0", self.inside(site)), f"route add default via {gateway}")
            port = self._open_ports.get(site)
            rules = _RULES.format(
                open=f'iifname "wan" tcp dport {port} dnat to {self.inside(site)};' if port else "",
                out=f"ip daddr {self.PUBLIC} tcp dport {PROXY_PORT}" if site in self._proxied else "",
            )
            script = "echo 1 > /proc/sys/net/ipv4/ip_forward && nft -f -"
            subprocess.run(self.command(router, "sh", "-c", script), input=rules, text=True, check=True)
        if self._proxied:
            program = self.command("public", sys.executable, "-P", __file__, self.PUBLIC)
            self._proxy = subprocess.Popen(program, stdout=subprocess.PIPE)
            assert self._proxy.stdout.readline() == b"ready\n"


class ConnectProxy:
    """An HTTP proxy that knows only CONNECT, and wants `PROXY_LOGIN`. `targets` are those of its tunnels."""

    def __init__(self):
        self.targets = []

    async def open(self, target):
        host, _, port = target.rpartition(":")
        return await asyncio.open_connection(host, int(port))

    async def serve(self, reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            head = await reader.readuntil(b"\r\n\r\n")
            method, target, *_ = head.decode().split()
            if method != "CONNECT":
                writer.write(b"HTTP/1.1 405 Method Not Allowed\r\n\r\n")
            elif b"\r\nProxy-Authorization: Basic %s\r\n" % b64encode(PROXY_LOGIN.encode()) not in head:
                writer.write(b'HTTP/1.1 407 Login\r\nProxy-Authenticate: Basic realm="site"\r\n\r\n')
            else:
                await self._tunnel(target, reader, writer)
        writer.close()

    async def _tunnel(self, target, reader, writer):
        try:
            far_reader, far_writer = await self.open(target)
        except OSError:
            writer.write(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")
            return
        self.targets.append(target)
        writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


async def copy(reader, writer):
    """Copy a stream to its end, and close the writer."""
    try:
        with suppress(OSError):
            while data := await reader.read(2**16):
                writer.write(data)
                await writer.drain()
    finally:
        writer.close()


async def _run_proxy(host):
    server = await asyncio.start_server(ConnectProxy().serve, host, PROXY_PORT)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_run_proxy(sys.argv[1]))
else:
    needs_nat = pytest.mark.skipif(not _available(), reason="needs Linux, iproute2, nftables and root")
