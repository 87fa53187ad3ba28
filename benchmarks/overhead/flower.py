"""Rounds of p2pnode beside those of Flower's FedAvg: the same model, step, sites and rounds, on loopback with TLS.

Flower runs by `start_server` and `start_client`. They are deprecated, but its cheapest runtime: the one with SuperLink
starts a process for each message. The method is that of `benchmarks.overhead.large_model`.
"""

import json
import shutil
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

import typer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from benchmarks.app import AsJson, BenchFailed, Quick, app, report, tracked
from benchmarks.overhead.large_model import (
    CODEC,
    MB,
    QUICK,
    Millions,
    Rounds,
    Setup,
    Sites,
    Usage,
    network,
    plain_loop,
    processes,
)
from p2pnode.errors import ConfigError
from p2pnode.testbed.testnet.provider import free_ports

VERSION = "1.42.0"
ENVIRONMENT = Path(__file__).absolute().parents[2] / ".venv-flower"

_OFFLINE = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    "no_grpc_proxy": "127.0.0.1",
}


@dataclass(frozen=True)
class Row:
    """One process in one round.

    Args:
        cpu_s, user_s: of all its threads without the training step, and the part in user mode.
        round_s: by the clock, with the step.
        added_mb: its peak memory beyond that of the plain loop. A server has no loop, so all of its memory counts.
        sent_mb: without TLS. Of Flower, only the tensors count.
    """

    party: str
    cpu_s: float
    user_s: float
    round_s: float
    added_mb: float
    sent_mb: float


@app.command()
def flower(
    millions: Millions = 20,
    sites: Sites = 4,
    rounds: Rounds = 5,
    python: Annotated[
        Path | None,
        typer.Option("--flower", help=f"The Python of an environment with flwr. Default: install {ENVIRONMENT.name}."),
    ] = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """CPU time, memory and bytes of a site's round, compared with Flower's client and server. Needs Linux."""
    setup = QUICK if quick else Setup(round(millions * 1e6), sites, rounds)
    report(_measure(setup, _with_flower(python)), as_json, str(setup))


def _measure(setup: Setup, python: Path) -> Iterator[Row]:
    plain = plain_loop(setup)
    for codec in tracked((CODEC, "float32", None), lambda codec: f"p2pnode, {codec}" if codec else "Flower"):
        if codec is None:
            yield from flower_rows(setup, python, plain)
        else:
            measured = network(setup, codec)
            yield _row(f"p2pnode, {codec}", measured.usage.beyond(plain), measured.sent)


def _row(party: str, usage: Usage, sent: float) -> Row:
    return Row(party, usage.cpu_s, usage.user_s, usage.clock_s, usage.peak / MB, sent / MB)


def flower_rows(setup: Setup, python: Path, plain: Usage) -> list[Row]:
    """Run FedAvg. Returns the mean client, and the server."""
    [port] = free_ports(1)
    with processes() as group:

        def start(role: str, name: str, *arguments: object) -> Path:
            command = (python, "-m", "benchmarks.support.flower_party", role, group.folder / name, port, *arguments)
            group.start(name, list(map(str, command)), _OFFLINE | {"FLWR_HOME": str(group.folder / f"{name}.home")})
            return group.folder / name

        _write_certificate(group.folder)
        server = start("server", "flower-server", setup.sites, setup.rounds)
        while group.poll() and not _listens(port):  # a client does not retry
            time.sleep(0.1)
        libraries = sysconfig.get_path("platlib")
        clients = [start("client", f"flower-client{i}", setup.parameters, libraries) for i in range(setup.sites)]
        group.wait()
        counted = json.loads(server.read_bytes())
        name, uploads = f"Flower {counted['version']}", setup.sites * setup.rounds
        return [
            _row(f"{name}, client", Usage.of(*clients).beyond(plain), counted["received"] / uploads),
            _row(f"{name}, server", Usage.of(server), counted["sent"] / setup.rounds),
        ]


def _with_flower(python: Path | None) -> Path:
    """This Python if it has Flower. Without one, that of `ENVIRONMENT`, into which the first call installs it."""
    if python is not None:
        if (found := shutil.which(python)) is None or _version(python := Path(found).absolute()) is None:
            raise ConfigError(f"--flower {python}: no Python with flwr. Remedy: install flwr=={VERSION} there")
        return python
    python = ENVIRONMENT / "bin" / "python"
    if not python.exists() or _version(python) != VERSION:
        print(f"installing flwr {VERSION} into {ENVIRONMENT} (once)", file=sys.stderr)
        create = [sys.executable, "-m", "venv", "--clear", str(ENVIRONMENT)]
        for command in (create, [str(python), "-m", "pip", "install", "--quiet", f"flwr=={VERSION}"]):
            if subprocess.run(command, stdout=2, check=False).returncode:
                raise BenchFailed("Flower is not installed: see above. Remedy: check the network, or give --flower")
    return python


def _version(python: Path) -> str | None:
    code = "from importlib.metadata import version; print(version('flwr'))"
    done = subprocess.run([str(python), "-I", "-c", code], capture_output=True, encoding="utf-8", check=False)
    return None if done.returncode else done.stdout.strip()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _write_certificate(folder: Path) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=loopback")
    now, day = datetime.now(UTC), timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    address = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    certificate = builder.add_extension(address, critical=False).sign(key, hashes.SHA256())
    (folder / "cert.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    (folder / "key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
