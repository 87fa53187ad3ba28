"""The command line. `lazy_commands` names the module of each command, and `help_panels` arranges the help."""

import sys
from typing import Annotated

import typer

from p2pnode.cli.console import findings_as_json, print_status
from p2pnode.cli.lazy_commands import LazyGroup
from p2pnode.errors import EXIT_FAILED, EXIT_SETTINGS, ConfigError, P2PNodeError, full_disk_errors, plain_interrupts
from p2pnode.system.access import access_errors
from p2pnode.system.user_text import prepare_streams
from p2pnode.version import __version__

__all__ = ["app", "run"]

app = typer.Typer(
    cls=LazyGroup,
    help="Decentralized machine learning that tolerates Byzantine nodes.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"p2pnode {__version__}")
        raise typer.Exit


@app.callback()
def before(
    _: Annotated[bool, typer.Option("--version", callback=_print_version, help="Show the version and exit.")] = False,
) -> None: ...


def run(began: float) -> None:
    """Run the command line.

    Args:
        began: when the process started, seconds since the epoch.
    """
    prepare_streams()
    try:
        with findings_as_json(), full_disk_errors(), access_errors(), plain_interrupts():
            app(obj=began)
    except UnicodeEncodeError as error:  # Paths have the locale's encoding.
        print_status("[bold red]failed[/]", f"{error}. Remedy: use a UTF-8 locale, or set PYTHONUTF8=1")
        sys.exit(EXIT_FAILED)
    except ConfigError as error:
        print_status("[bold red]refused[/]", error)
        sys.exit(EXIT_SETTINGS)
    except P2PNodeError as error:
        print_status("[bold red]failed[/]", error)
        sys.exit(EXIT_FAILED)
