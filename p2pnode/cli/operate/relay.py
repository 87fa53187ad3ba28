"""The command `relay`."""

import json
from ipaddress import ip_network
from pathlib import Path
from typing import Annotated

import typer
from pydantic import TypeAdapter, ValidationError

from p2pnode.cli import options
from p2pnode.cli.console import print_notes, print_status
from p2pnode.config.relay_url import CONNECTIONS_MAX, RelayUrl
from p2pnode.config.settings import Address, is_loopback
from p2pnode.errors import ConfigError

commands = typer.Typer()


@commands.command()
def relay(
    folder: Annotated[Path, typer.Argument(help="Folder that keeps the relay's URL; created if it is missing.")],
    listen: Annotated[str, typer.Option(help="HOST:PORT to listen on.")] = "0.0.0.0:7443",
    address: Annotated[
        str | None,
        typer.Option(
            help="HOST:PORT at which the sites reach it, or wss://HOST/PATH behind a reverse proxy that adds TLS; the "
            "path is optional. Default: the certificate's name, or this machine's address."
        ),
    ] = None,
    trusted_proxy: Annotated[
        list[str] | None,
        typer.Option(
            help="IP address or network of a reverse proxy whose X-Forwarded-For names each caller; repeat it for "
            "several. Without it, all callers behind a proxy count as one address."
        ),
    ] = None,
    certificate: Annotated[Path | None, typer.Option(help="PEM file of a certificate chain, for wss://.")] = None,
    key: Annotated[Path | None, typer.Option(help="PEM file of its key; default: the same file.")] = None,
    connections: Annotated[
        int, typer.Option(min=4, help="Most connections of sites. A site takes one, and a link four.")
    ] = CONNECTIONS_MAX,
    hide_token: Annotated[
        bool, typer.Option("--hide-token", help="Print no secret, as for a service's log. FOLDER/url has it.")
    ] = False,
    as_json: options.AsJson = False,
) -> None:
    """Forward the encrypted links of sites that have no open port. Ctrl-C stops it.

    It prints its URL, for `keygen --relay`. The URL admits a site, so keep it among the members. The relay needs no
    data and no genesis, and cannot read what it forwards. It answers /healthz and /metrics at the same port.

    Examples:

      p2pnode relay relay --listen 0.0.0.0:7443 --address relay.example.org:7443

      p2pnode relay relay --listen 0.0.0.0:443 --certificate fullchain.pem \\
        --key privkey.pem

      p2pnode relay relay --listen 127.0.0.1:7443 \\
        --address wss://www.example.org/p2pnode --trusted-proxy 127.0.0.1
    """
    import uvloop

    from p2pnode.network.relay.service import URL_FILE, run_relay
    from p2pnode.system import streams

    try:
        TypeAdapter(Address).validate_python(listen)
    except ValidationError:
        raise ConfigError(
            f"--listen {listen}: no address",
            remedy="write HOST:PORT, or [IPv6]:PORT",
            code="relay.invalid-listen-address",
        ) from None
    if key is not None and certificate is None:
        raise ConfigError(
            "--key: there is no certificate", remedy="give --certificate too", code="relay.key-without-certificate"
        )
    try:
        proxies = [ip_network(each) for each in trusted_proxy or ()]
    except ValueError as error:
        raise ConfigError(
            f"--trusted-proxy: {error}",
            remedy="write it as 127.0.0.1 or 10.0.0.0/8",
            code="relay.invalid-trusted-proxy",
        ) from None

    def ready(url: RelayUrl) -> None:
        shown = str(url) if hide_token else url.text
        print(json.dumps({"url": shown, "file": str(folder / URL_FILE)}) if as_json else shown, flush=True)
        print_status("[bold]relay[/]", f"listens on {listen}; {folder / URL_FILE} has its URL, for `keygen --relay`")
        if address is None and certificate is None and not is_loopback(url.address):
            print_notes(f"if the sites know it by another address than {url.address}, give --address")

    files = None if certificate is None else (certificate, key or certificate)
    streams.decouple(keeps_results=False)  # A paused terminal must not stop the links that the relay carries.
    uvloop.run(run_relay(folder, listen, address, files, connections, ready, proxies))
