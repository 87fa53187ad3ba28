"""The command `run`, which runs one node.

An honest node loads nothing of `p2pnode.testbed`. So this module imports that package only if `--attack` is given.
"""

from typing import Annotated

import typer

from p2pnode.cli import options
from p2pnode.cli.flags import Repeated, flatten_options
from p2pnode.cli.options import names, one_of
from p2pnode.cli.script_words import TakesScript, script_of
from p2pnode.config.identity.passphrase import passphrase_prompt
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home, load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.levels import LEVELS, Console
from p2pnode.node.task_code import script_folder, starts_script

LOG_FORMATS = ("text", "json")

commands = typer.Typer()


@commands.command("run", cls=TakesScript)
@flatten_options
def run_home(
    context: typer.Context,
    home: options.HomeFolder,
    attack: Annotated[
        str, typer.Option(help="For tests: be Byzantine, with attacks as in `testnet`."), Repeated()
    ] = "",
    task: options.UserCode = None,
    accomplices: Annotated[str, typer.Option(help="For tests: the other Byzantine nodes, a list."), Repeated()] = "",
    passphrase_file: options.PassphraseFile = None,
    log_level: Annotated[str, typer.Option(help=f"Lowest level to show: {', '.join(LEVELS)}.")] = "info",
    log_format: Annotated[str, typer.Option(help="text on standard error, or json on standard output.")] = "text",
    tensorboard: options.TensorboardDir = None,
    as_json: Annotated[bool, typer.Option("--json", help="Same as --log-format json.")] = False,
    stay: Annotated[
        bool, typer.Option("--stay", help="After the last step, serve the dashboard and late peers until stopped.")
    ] = False,
    admin: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Serve the dashboard here; default: as node.toml says.")
    ] = None,
    compare: Annotated[
        bool, typer.Option("--compare", help="After the run, also train alone, to see whether joining paid.")
    ] = False,
) -> None:
    """Run a node until the network finishes. Ctrl-C stops it cleanly.

    The home's log.jsonl has the full log; the options affect only the terminal. With --leave-one-out, the node takes
    all runs, and starts a script once for each. A home that has joined with a script starts that one. A script
    that has ended well runs again only if you name it, without --stay and --compare.

    Examples:

      p2pnode run a

      p2pnode run a -- python train.py
    """
    from p2pnode.system import streams

    streams.decouple(keeps_results=False)  # for good: the process ends with this command
    level = one_of("log-level", log_level, LEVELS)
    log_as_json = one_of("log-format", log_format, LOG_FORMATS) == "json"
    console: Console = "json" if as_json or log_as_json else "people"
    attacks = names(attack) if attack else ()
    if attacks:  # a wrong name is refused at once, before torch loads
        from p2pnode.testbed.attacks.registry import check_attacks

        check_attacks(attacks)
    config, liars = NodeConfig.load(Home(home).config), tuple(filter(None, names(accomplices)))
    if admin is not None:
        check(NodeConfig, config.model_dump(exclude_unset=True) | {"admin": admin}, "--admin")
    script = script_of(context)
    if script or (config.script and task is None and starts_script(load_genesis(Home(home), config), config)):
        from p2pnode.cli.operate.script_runs import Wishes, refuse_options, run_script

        refuse_options(context)
        folder = None if script else script_folder(Home(home), config)
        repeats = bool(script) and not (stay or compare)
        wishes = Wishes(folder, attacks, liars, admin, stay, repeats, tensorboard, compare)
        raise typer.Exit(run_script(Home(home), script or config.script, wishes))
    from p2pnode.node.runtime.process import run_node

    ask = passphrase_prompt(passphrase_file and passphrase_file.absolute())
    behaviour = None
    if attacks:
        from p2pnode.testbed.attacks.byzantine_node import byzantine

        behaviour = byzantine(Home(home), attacks, liars, ask)
    code = run_node(
        Home(home),
        behaviour,
        console=console,
        ask=ask,
        source=task,
        shown=level,
        tensorboard=tensorboard,
        ends_process=True,
        stay=stay,
        admin=admin,
        compare=compare,
    )
    raise typer.Exit(code)
