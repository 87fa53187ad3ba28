"""Prints the headlines with which `status`, `top` and a testnet's summary begin."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions
from rich.text import Text

from p2pnode.monitoring.headlines import HeadlineJson

_STYLES = {
    "failed": "bold red",
    "stopped": "bold yellow",
    "diverged": "bold red",
    "rolled back": "bold yellow",
    "removed": "bold",
    "stalled": "bold yellow",
    "proven": "bold magenta",
    "stands out": "bold yellow",
    "finished": "bold green",
}


@dataclass(frozen=True)
class Headlines:
    """Renders headlines with their proofs. Print it with `soft_wrap`, so that each command stays on one line.

    Args:
        commands: whether each proof gets the command that verifies it. A live display would break these lines.
    """

    found: Sequence[HeadlineJson]
    commands: bool = True

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Text]:
        for headline in self.found:
            yield Text(_labelled(headline["kind"], headline["text"]), _STYLES[headline["kind"]])
            if "remedy" in headline:
                yield Text(_labelled("remedy", headline["remedy"]))
            if not (proofs := headline["proofs"]):
                continue
            more = f", and {len(proofs) - 1} more" if len(proofs) > 1 else ""
            yield Text(_labelled("proof", proofs[0]["file"] + more))
            yield from (Text(_labelled("verify", proof["check"])) for proof in proofs if self.commands)


def _labelled(label: str, text: str) -> str:
    return f"{label:<13} {text}"
