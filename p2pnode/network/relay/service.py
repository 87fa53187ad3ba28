"""A relay as a process of its own. Its folder holds one file, `url`, so that the URL outlasts a restart."""

import asyncio
import resource
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import psutil

from p2pnode.config.identity.keys import certified_hosts
from p2pnode.config.relay_url import PATH_MAX, RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.errors import ConfigError, LinkError, disk_errors
from p2pnode.network.listener import listen
from p2pnode.network.relay.forwarded import Network
from p2pnode.network.relay.server import WAITING_MAX, Relay, new_token, relay_context
from p2pnode.system.files import replace_file, write_all

URL_FILE = "url"

_SPARE_DESCRIPTORS = 64


async def run_relay(
    folder: Path,
    listen_at: str,
    public: str | None,
    certificate: tuple[Path, Path] | None,
    connections_max: int,
    ready: Callable[[RelayUrl], None],
    proxies: Sequence[Network] = (),
) -> None:
    """Relay until SIGINT or SIGTERM.

    Args:
        listen_at: a checked host:port.
        public: host:port in the URL, or the `wss://HOST/PATH` of a reverse proxy in front; by default a guess.
        certificate: the files of the certificate and its key, for `wss://`.
        ready: gets the URL once the relay listens.
        proxies: see `Relay`.

    Raises:
        ConfigError: if a setting is wrong.
        LinkError: if the relay cannot listen.
    """
    tls = None if certificate is None else relay_context(*certificate)
    earlier = load_url(folder)
    allow_descriptors(connections_max)
    try:
        server = listen(listen_at)
    except OSError as error:
        raise LinkError(f"cannot listen on {listen_at}: {error.strerror}", remedy="change --listen") from error
    with server:
        if public is None:
            host = _public_host(listen_at, certificate and certificate[0], earlier)
            public = f"{host}:{server.getsockname()[1]}"
        url = _url_of(public, new_token() if earlier is None else earlier.token, secure=tls is not None)
        if url != earlier:
            save_url(folder, url)
        relay = Relay(url.token, tls, connections_max, metrics=True, proxies=proxies)
        serving = asyncio.create_task(relay.serve(server))
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
        ready(url)
        with suppress(asyncio.CancelledError):
            await serving


def save_url(folder: Path, url: RelayUrl) -> None:
    """Write the URL, for its owner alone. Raises `DiskError` if the disk fails."""
    with disk_errors(folder):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(folder / URL_FILE, lambda fd: write_all(fd, f"{url.text}\n".encode()))


def load_url(folder: Path) -> RelayUrl | None:
    """The URL of the relay in this folder; None if it has never run.

    Raises:
        ConfigError: if the file is unusable.
    """
    path = folder / URL_FILE
    try:
        with path.open("rb") as file:
            return RelayUrl.parse(file.read(1024).decode().strip())
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(
            f"{path}: {error.strerror}",
            remedy="name a folder that this user can read",
            code="relay.url-file-unreadable",
        ) from error
    except ValueError:
        remedy = "copy the relay's URL into it from a member's card, or delete it for a new URL"
        raise ConfigError(f"{path}: not a relay's URL", remedy=remedy, code="relay.url-file-damaged") from None


def _url_of(public: str, token: str, *, secure: bool) -> RelayUrl:
    if token in public:  # as a part of the path, it would appear in logs
        raise ConfigError(
            "--address: it contains the relay's token",
            remedy="leave out the last part of the URL",
            code="relay.token-in-address",
        )
    origin = public if "://" in public else f"{'wss' if secure else 'ws'}://{public}"
    try:
        url = RelayUrl.parse(f"{origin.rstrip('/')}/{token}")
    except ValueError:
        raise ConfigError(
            f"--address {public}: no address",
            remedy=f"write HOST:PORT, wss://HOST:PORT, or wss://HOST/PATH with at most {PATH_MAX} letters, digits and "
            "/ . _ ~ - in the path",
            code="relay.invalid-address",
        ) from None
    if secure and not url.secure:
        raise ConfigError(
            f"--address {public}: a relay with a certificate is wss://",
            remedy="write HOST:PORT",
            code="relay.address-not-wss",
        )
    return url


def _public_host(listen_at: str, certificate: Path | None, earlier: RelayUrl | None) -> str:
    """A name that the certificate has; else the host of `listen_at`; for all interfaces, the last one or a guess."""
    host = listen_at.rpartition(":")[0]
    if split_address(listen_at)[0] in ("0.0.0.0", "::"):
        host = _own_host() if earlier is None else earlier.address.rpartition(":")[0]
    names = [] if certificate is None else certified_hosts(certificate.read_bytes())
    return host if host in names or not names else names[0]


def _own_host() -> str:
    """The IPv4 address of an interface, a public one first."""
    addresses = (one for interface in psutil.net_if_addrs().values() for one in interface)
    ips = [ip for one in addresses if one.family == socket.AF_INET and not (ip := IPv4Address(one.address)).is_loopback]
    return str(max(ips, key=lambda ip: ip.is_global)) if ips else socket.gethostname()


def allow_descriptors(connections_max: int) -> None:
    """Raise this process' limit of open files for a relay, or raise `ConfigError`."""
    needed = connections_max + WAITING_MAX + _SPARE_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
        except (ValueError, OSError) as error:
            raise ConfigError(
                f"a relay of {connections_max} connections needs {needed} open files, and {hard} are allowed",
                remedy="choose fewer, or raise the limit",
                code="relay.too-few-open-files",
            ) from error
