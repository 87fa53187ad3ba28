"""The readers of relays and proxies, for `targets.py`."""

from ipaddress import ip_address, ip_network
from posixpath import normpath
from urllib.parse import quote

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.network.relay import greeting
from p2pnode.network.relay.failures import Blocked
from p2pnode.network.relay.forwarded import caller_behind
from p2pnode.network.relay.greeting import PATH, RelayRequest, Request
from p2pnode.network.relay.outbound import Proxy, check_tunnel, is_exempt
from p2pnode.network.relay.shared_port import is_for_relay

KEY, CHALLENGE, TOKEN = NodeKey.of_seed(bytes(32)), b"c" * 32, "t" * 24

URLS = tuple(f"{relay}/{TOKEN}".encode() for relay in ("ws://relay.example.org:7443", "wss://[::1]", "wss://a/b/c.d"))
URL_WORDS = (
    b"://",
    b"[",
    b"]",
    b"@",
    b":",
    b"%",
    b"..",
    b":99999",
    b"/",
    b"#",
    b"\r\n",
    b"\xff",
    "é".encode(),
    b"a" * 64,
)
HEAD_WORDS = (b"407", b"503", b"\r\n", b"\r\nProxy-Authenticate: NTLM", b"\xff")


def requests():
    return [Request(wish, KEY.public_key, b"p" * 32).encode(CHALLENGE, TOKEN, KEY) for wish in RelayRequest]


def proven(data):
    """As someone sends it who has the token, and one key."""
    mac = greeting._mac(TOKEN, CHALLENGE, fields := data[: greeting._FIELDS.size])
    return [fields + mac + KEY.sign(greeting._DOMAIN + mac)]


def reads_request(data):
    request = Request.verified(data, CHALLENGE, TOKEN)
    assert request is None or (request.key == KEY.public_key and request.encode(CHALLENGE, TOKEN, KEY) == data)
    return request is not None


def reads_url(data):
    try:
        url = RelayUrl.parse(data.decode(errors="surrogateescape"))
    except ValueError:
        return False
    assert RelayUrl.parse(url.text) == url
    assert url.text.isprintable()
    assert quote(normpath(url.path + PATH)) == url.path + PATH
    return True


def reads_forwarded(data):
    """Nothing that a caller writes counts, whether it comes directly or through the proxy."""
    text, proxies = data.decode(errors="surrogateescape"), [ip_network("10.0.0.0/8")]
    assert caller_behind("192.0.2.1", [text], proxies) == "192.0.2.1"
    assert caller_behind("10.0.0.1", [f"{text}, 192.0.2.1"], proxies) == "192.0.2.1"
    return ip_address(caller_behind("10.0.0.1", [text], proxies)) not in proxies[0]


def reads_first_bytes(data):
    """More bytes never change a verdict."""
    verdict = is_for_relay(data)
    assert verdict is None or is_for_relay(data + b"\x08http/1.1") is verdict
    return bool(verdict)


def reads_proxy(data):
    text = data.decode(errors="surrogateescape")
    is_exempt("peer.example.org:443", text)
    is_exempt("10.0.0.1:443", text)
    try:
        proxy = Proxy.parse(text)
    except Blocked:
        return False
    assert proxy.address.isprintable()
    return True


def reads_tunnel(data):
    try:
        check_tunnel(data, Proxy("proxy:3128"))
    except Blocked as error:
        printable = str(error).isprintable()
    else:
        return True
    assert printable
    return False
