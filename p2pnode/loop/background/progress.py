"""Prints on a script's terminal why the script waits for its node, and what `attach` has guessed about it."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from p2pnode.system.user_text import printable


@dataclass
class Progress:
    """Prints a line on standard error for those events of the node's log that explain a wait or a guess.

    Args:
        shown: Nothing is printed if this is False.
        starting: This is True while the loop waits for its first round. More kinds of events are printed during that
            time.
    """

    shown: bool
    starting: bool = True

    def note(self, event: Mapping[str, object]) -> None:
        """Prints a line for this event of the log if it explains a wait or a guess. Any thread may call it."""
        if self.shown and (text := self._text(event)):
            # Printing fails if the terminal has hung up, and that must not stop the node.
            with suppress(OSError):
                print(f"p2pnode: {printable(text)}", file=sys.stderr, flush=True)

    def _text(self, event: Mapping[str, object]) -> str | None:
        """Returns the line to print for an event of the log, or None if the user need not see the event."""
        match event:
            case {"event": "starting", "doing": doing, "seconds": seconds}:
                return f"starting for {seconds} s: {doing}"
            case {"event": "working", "doing": str(doing)} if self.starting or doing.startswith("receives"):
                return doing
            case {"event": "finished"} if self.starting:
                return "the run has finished. The node first waits for late peers, for up to shutdown_grace_s"
            case {"event": "guessed", "note": str(text)}:
                return text
            case {"event": "waiting", "waiting_for": [*peers]} if self.starting:
                return f"waits for {', '.join(map(str, peers)) or 'its peers'}"
        return None
