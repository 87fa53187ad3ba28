"""Defines the result of a check, in one form for the terminal, the log and `--json`."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, Self, TypedDict

from p2pnode.errors import ConfigError, P2PNodeError, with_remedy

Verdict = Literal["good", "note", "bad"]
"""The severity of a finding: the check passed, it has a remark, or it failed."""

_REMEDY = ". Remedy: "


class FindingJson(TypedDict):
    """A refusal, a warning or a note."""

    check: str
    """The code's first part, and in `doctor` the member or file that the finding concerns."""
    verdict: Verdict
    """`bad`: the command was refused, or a check or the run failed. `note`: it can go on. `good`: a check passed."""
    message: str
    """The text and the remedy together."""
    code: str
    """One of [the codes](findings.md). The terminal shows it in brackets, or as `code=`, except for `command.refused`,
    `command.failed` and `command.usage`."""
    text: str
    """The cause."""
    remedy: str
    """What you can do about it. It may be empty."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Args:
        code: stays the same in later releases, so scripts may compare it: `policy.epsilon`.
        verdict: "good", "note" (the node can run) or "bad" (it cannot or must not, or not with its peers).
        text: the cause, without a full stop.
        remedy: what this site's owner can do about it, if anything.
        about: the member or file that it concerns, if the check is made for several.
    """

    code: str
    verdict: Verdict
    text: str
    remedy: str = ""
    about: str = ""

    @classmethod
    def of(cls, code: str, verdict: Verdict, message: object, about: str = "") -> Self:
        """Returns the finding for one of our errors, or for a note that is held as one text with its remedy last.

        An error has its cause and remedy as fields. The log and `result.json` hold a note as one text, so this is the
        one place that splits a text. It also splits an error that has a line for each of several faults, since the
        finding's `text` is only the first cause, and an error that words its message in a way of its own.
        """
        if isinstance(message, P2PNodeError) and message.remedy and "\n" not in message.text:
            found = cls(code, verdict, message.text, message.remedy, about)
            if found.message == str(message):
                return found
        text, _, remedy = str(message).partition(_REMEDY)
        return cls(code, verdict, text, remedy, about)

    @property
    def check(self) -> str:
        """The name of the check: the first part of the code, and then the member or file, as in "peer node3"."""
        return f"{self.code.partition('.')[0]} {self.about}".strip()

    @property
    def message(self) -> str:
        """The text that people read: the cause, and then the remedy if there is one."""
        return with_remedy(self.text, self.remedy)

    def as_json(self) -> FindingJson:
        return FindingJson(
            check=self.check,
            verdict=self.verdict,
            message=self.message,
            code=self.code,
            text=self.text,
            remedy=self.remedy,
        )

    def __str__(self) -> str:
        return f"{self.message} [{self.code}]"


class Refusal(ConfigError):
    """The error that holds one or more bad findings. Its message has a line for each.

    The error's `code` and `remedy` are those of its last finding, and its `text` is all that comes before this remedy.
    """

    def __init__(self, *findings: Finding) -> None:
        *earlier, last = findings
        super().__init__("\n".join([*map(str, earlier), last.text]), code=last.code, remedy=last.remedy)
        self.args = self.findings = findings

    def reworded(self, text: str, remedy: str | None = None) -> ConfigError:  # type: ignore[override]
        """Returns a plain error, since the new text no longer consists of the findings."""
        remedy = f"{self.remedy} [{self.code}]" if remedy is None and self.remedy else remedy
        return ConfigError(text, code=self.code, remedy=remedy or "")

    def __str__(self) -> str:
        return "\n".join(map(str, self.findings))


def unless_bad(findings: Iterable[Finding]) -> list[Finding]:
    """Returns the findings as a list, unless one of them has the verdict "bad".

    Raises:
        Refusal: if any finding is bad. The error holds all bad findings.
    """
    found = list(findings)
    if bad := [one for one in found if one.verdict == "bad"]:
        raise Refusal(*bad)
    return found
