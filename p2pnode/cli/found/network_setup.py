"""Commands to create keys and networks: `keygen`, `seal`, `unseal`, `genesis`, `init`."""

import shlex
from itertools import zip_longest
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.agreement import cost_of_set, note_f, note_loopback, print_genesis
from p2pnode.cli.console import answer, print_notes, print_result, print_status
from p2pnode.cli.draft.data_options import Compare, Data, Decimal, Encoding
from p2pnode.cli.draft.drafting import data_folder, draft_network
from p2pnode.cli.draft.scripts import script_notes
from p2pnode.cli.flags import flatten_options
from p2pnode.cli.found.founding import JoiningSite
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.home import START, Home, NetworkFolder, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.node.membership.network_creation import (
    MemberSpec,
    create_home,
    create_network,
    genesis_from_cards,
    listen_for,
)
from p2pnode.system.files import exists
from p2pnode.system.network_name import network_name
from p2pnode.system.overwriting import require_replaceable, safetensors_header
from p2pnode.system.user_text import quoted

_LOCAL = "127.0.0.1:7000"

commands = typer.Typer()
genesis_commands = typer.Typer(help="Create or show the genesis file that all members share.", no_args_is_help=True)
commands.add_typer(genesis_commands, name="genesis")


@commands.command()
def keygen(
    home: options.HomeFolder,
    name: Annotated[str, typer.Option(help="The member's name.")] = "node",
    address: Annotated[
        str | None,
        typer.Option(
            help=f"HOST:PORT at which the peers reach it; an IPv6 address in brackets. Default: {_LOCAL}, "
            "or none with --relay."
        ),
    ] = None,
    relay: Annotated[
        list[str] | None,
        typer.Option(help="URL of a relay at which the peers reach it, from `p2pnode relay`; repeat for each."),
    ] = None,
    listen: Annotated[
        str | None, typer.Option(help="HOST:PORT to listen on; default: the same port on every interface.")
    ] = None,
    task: options.UserCode = None,
    data_dir: options.DataDir = None,
    table: Annotated[Path | None, typer.Option(help="This site's table, for a network of tables.")] = None,
    decimal: Decimal = None,
    encoding: Encoding = None,
    seal: Annotated[bool, typer.Option("--seal", help="Encrypt the key with a passphrase.")] = False,
    passphrase_file: options.PassphraseFile = None,
    as_json: options.AsJson = False,
) -> None:
    """Create a node's home with its key, and a join card for `genesis new`.

    The card has the node's name, public key, certificate, address and relays. A site without an open port needs only
    a relay.

    Examples:

      p2pnode keygen a --name a --address 10.0.0.1:7000

      p2pnode keygen b --name b --relay wss://relay.example.org:443/TOKEN
    """
    settings = JoiningSite(table, None, decimal, encoding, task, data_dir).settings(Home(home))
    relays = options.relay_urls(relay)
    if address is None and not relays:
        address = _LOCAL
        note = f"only this machine reaches {address}. For peers elsewhere, give --address or --relay"
        print_notes(note)
    listen = listen or listen_for(address)
    passphrase = passphrase_prompt(passphrase_file, new=True)() if seal else None
    card = create_home(Home(home), name, address, settings, listen, passphrase, relays)
    text = (
        f"public key  {card.public_key}\ncard        {Home(home).member_card}\n"
        f"next        send the card to the other members, and copy their genesis to {Home(home).genesis}"
    )
    print_result({**card.model_dump(), "card": str(Home(home).member_card)}, lambda _: text, as_json=as_json)


@genesis_commands.command(cls=TakesScript)
@flatten_options
def new(
    *,
    context: typer.Context,
    cards: Annotated[list[Path], typer.Argument(help="Join cards from `keygen`.")],
    out: Annotated[Path, typer.Option(help="File to write.")] = Path("genesis.json"),
    f: options.F = 0,
    chosen: Choices,
    data: Data,
    as_json: options.AsJson = False,
) -> None:
    """Create a genesis file from join cards. Copy it to every member's home.

    The same cards and options give the same network, unless it has circles. For your own task, the initial
    weights are written next to the genesis; copy them to every home too.

    Examples:

      p2pnode genesis new cards/*.json --f 1 --steps 500

      p2pnode genesis new cards/*.json --f 1 --task train.py:Net

      p2pnode genesis new cards/*.json --f 1 -- python train.py
    """
    if exists(out):
        raise ConfigError(
            f"{out} exists", remedy="choose another file; a genesis is never overwritten", code="file.exists"
        )
    drafted = draft_network(chosen, f, data, script_of(context), sites=len(cards), founds=True, near=out)
    genesis = genesis_from_cards(cards, drafted.values)
    try:
        if drafted.spec is not None:
            require_replaceable(out.with_name(START), safetensors_header)
            with out.with_name(START).open("wb") as file:
                file.writelines(drafted.spec.start)
        genesis.save(out)
    except OSError as error:
        raise ConfigError(f"{out}: {error.strerror}", remedy="choose another file", code="file.not-writable") from error
    print_notes(*script_notes(drafted.found, genesis, Home(out.parent)))
    note_f(genesis)
    print_genesis(genesis, out, as_json=as_json)


@genesis_commands.command()
def show(
    file: Annotated[Path, typer.Argument(help="A genesis file, or a home.")],
    as_json: options.AsJson = False,
) -> None:
    """Check a genesis file, and show its network and all that leaves a site.

    Nodes connect only if their networks have the same name.
    """
    file = Home(file).genesis if file.is_dir() else file
    home = Home(file.parent)
    config = None
    if file == home.genesis and exists(home.config):
        try:
            config = NodeConfig.load(home.config)
        except ConfigError as error:
            print_notes(f"this site's own settings are left out: {error}")
    genesis = Genesis.load(file) if config is None else load_genesis(home, config)
    print_genesis(genesis, file, config, as_json=as_json)


@commands.command()
def seal(home: options.HomeFolder, passphrase_file: options.PassphraseFile = None) -> None:
    """Encrypt a node's key with a passphrase. `run` will ask for it."""

    def already_sealed() -> bytes:
        raise ConfigError(
            "already sealed", remedy="run `p2pnode unseal` first, to change the passphrase", code="key.already-sealed"
        )

    path = Home(home).key
    identity = NodeKey.load(path, already_sealed)
    identity.resave(path, passphrase_prompt(passphrase_file, new=True)())
    answer.print(f"sealed  {path}\nnext    p2pnode run {quoted(home)}, which asks for the passphrase", soft_wrap=True)


@commands.command()
def unseal(home: options.HomeFolder, passphrase_file: options.PassphraseFile = None) -> None:
    """Decrypt a node's key. Anyone who can read the file then has the key."""
    path = Home(home).key
    NodeKey.load(path, passphrase_prompt(passphrase_file)).resave(path)
    answer.print(f"unsealed  {path}", soft_wrap=True)


@commands.command(cls=TakesScript)
@flatten_options
def init(
    *,
    context: typer.Context,
    out: Annotated[Path, typer.Argument(help="Folder for the genesis and the homes.")],
    address: Annotated[
        list[str], typer.Option(help="NAME=HOST:PORT of a member; repeat for each. An IPv6 address needs brackets.")
    ],
    f: options.F = 0,
    chosen: Choices,
    data: Data,
    compare: Compare = None,
    as_json: options.AsJson = False,
) -> None:
    """Create a network: a genesis, and a home for each member. Copy each home to its machine.

    For a script that calls p2pnode.attach, end the command with `-- python train.py`. The homes remember it.

    Example:

      p2pnode init lan --f 1 --address a=10.0.0.1:7000 --address b=10.0.0.2:7000 \\
        --address c=10.0.0.3:7000 --address d=10.0.0.4:7000 \\
        --address e=10.0.0.5:7000
    """
    genesis_file = NetworkFolder(out).genesis
    if exists(genesis_file):
        raise ConfigError(f"{out} already has a genesis", remedy="choose another folder", code="genesis.exists")
    script = script_of(context)
    drafted = draft_network(chosen, f, data, script, sites=len(address), founds=True, near=out)
    spec, plan, values = drafted.spec, drafted.plan, drafted.values
    source, weights = (None, None) if spec is None else (spec.source, spec.start)
    # A script gets no `script_dir`, since its home may go to another machine.
    code: dict[str, object] = {"script": list(script)} if script else {"task": source}
    settings = {"data_dir": data_folder(chosen.task, chosen.data_dir), **code, "compare": compare}
    if len(plan.sites) > len(address):
        raise ConfigError(
            f"--table: {len(plan.sites)} files for {len(address)} members",
            remedy="give at most one each",
            code="option.table-count",
        )
    members = [_member_spec(text, settings | (site or {})) for text, site in zip_longest(address, plan.sites)]
    genesis = create_network(out, members, values, weights)
    for member in members if plan.is_of_tables else ():
        table = member.settings.get("table")
        has = f"has a copy of {table}" if table else 'needs table = "FILE" in its node.toml'
        print_status("[bold]home[/]", f"{out / member.name} {has}")
    if genesis.leave_one_out:
        print_status("[bold]runs[/]", cost_of_set(genesis))
    first = Home(out / members[0].name)
    print_notes(*script_notes(drafted.found, genesis, first, NodeConfig.load(first.config)))
    note_f(genesis)
    note_loopback(genesis)
    homes = [str(out / member.name) for member in genesis.members]
    has_code = source is not None or not is_code_reference(chosen.task)
    start = "p2pnode run HOME" if has_code else "your program with p2pnode.fit(…, home=HOME)"
    if script:
        start = f"p2pnode run HOME, which starts {shlex.join(script)} in the present folder"
    elif genesis.leave_one_out and not has_code:
        start = "p2pnode run HOME -- python YOUR_SCRIPT"
    result = {"network": genesis.network.hex(), "genesis": str(genesis_file), "homes": homes}
    text = f"network {network_name(genesis.network)}\nhomes   {', '.join(homes)}\nnext    {start}, on each machine"
    print_result(result, lambda _: text, as_json=as_json)


def _member_spec(text: str, settings: dict[str, object]) -> MemberSpec:
    name, separator, address = text.partition("=")
    if not separator:
        raise ConfigError(
            f"--address {text}: no name", remedy="write NAME=HOST:PORT", code="option.address-without-name"
        )
    return MemberSpec(name, address, settings, listen_for(address))
