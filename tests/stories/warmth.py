"""The warm server of the stories imports this, so that no fork repeats it."""

from functools import cache

import typer.main

from p2pnode.cli import app

typer.main.get_command = cache(typer.main.get_command)
list(typer.main.get_command(app).commands.values())  # reading a command builds it
