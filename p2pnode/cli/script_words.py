"""Splits the form `COMMAND [OPTIONS] -- python train.py ARGS` into the command's own words and those of a script."""

from collections.abc import Sequence
from typing import Any

import typer

from p2pnode.cli.command import Command

_KEY = "p2pnode.script"


class TakesScript(Command):
    """A command that takes all words after `--` for a script; see `script_of`.

    The words remain its own arguments if it lacks these, or if they are further join cards.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401  typer keeps this class private
        if "--" not in args:
            return super().parse_args(ctx, args)
        before, after = args[: args.index("--")], args[args.index("--") + 1 :]
        if any(each.param_type_name == "argument" for each in self.params):
            parsed, _, _ = self.make_parser(ctx).parse_args(before.copy())
            given = [parsed.get(each.name or "") for each in self.params if each.param_type_name == "argument"]
            lacking = not all(isinstance(one, Sequence) and one for one in given)  # click 8.3 has a true marker for it
            if lacking or all(word.endswith(".json") for word in after):
                return super().parse_args(ctx, args)
        ctx.meta[_KEY] = tuple(after)
        return super().parse_args(ctx, before)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:  # noqa: ANN401
        return [*super().collect_usage_pieces(ctx), "[-- SCRIPT...]"]


def script_of(context: typer.Context) -> tuple[str, ...]:
    """The command that runs the user's script; empty without one."""
    return tuple(context.meta.get(_KEY, ()))
