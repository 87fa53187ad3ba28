"""Joins the problems that a command met at several relays or members into the fields of one error."""

from collections.abc import Sequence

from p2pnode.errors import with_remedy


def in_lines(problems: Sequence[tuple[str, str]]) -> tuple[str, str]:
    """Returns the text and the remedy of an error whose message has a line for each (text, remedy) of `problems`.

    The remedy is that of the last problem, and the text is all that comes before it, as in `p2pnode.findings.Refusal`.
    """
    *earlier, (text, remedy) = problems or [("", "")]
    return "\n".join([*(with_remedy(*problem) for problem in earlier), text]), remedy
