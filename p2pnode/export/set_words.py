"""Puts a set of models that each leave one site out into words, for the terminal."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pnode.export import contribution_words
from p2pnode.node.rounds.certified.unsigned_parts import remarks
from p2pnode.outputs.export import ExportedSetJson

if TYPE_CHECKING:
    from p2pnode.export.checked_set import CheckedSet


def not_the_networks(member: str) -> str:
    """Returns the sentence that every command shows with a model that leaves this member out."""
    return f"this is not the network's model, but the one on which {member} had no effect"


def left_out_line(member: str | None) -> str:
    """Returns the line that says who is left out of a model, or no text for the network's model."""
    return "" if member is None else f"\nleft out {member}: {not_the_networks(member)}"


def failure_lines(failures: Mapping[str, str]) -> str:
    """Returns a line for each model of a set whose run has failed."""
    return "".join(f"\nwarning  the run without {name} has failed: {failure}" for name, failure in failures.items())


def after_export(found: ExportedSetJson | None) -> str:
    """Returns the lines that `export` adds for the entry `set` of its result."""
    if found is None:
        return ""
    has, missing = len(found["models"]), found["missing"]
    if not missing:
        return f"\nset      {found['folder']}: all {has} models that each leave a site out; keep it beside the weights"
    place = f"{found['folder']} has" if has else "this home has"
    lines = [
        f"set      incomplete: {place} {has} of the {has + len(missing)} models that each leave a site out, so "
        "answers get no support"
    ]
    by_cause: dict[tuple[str, str], list[str]] = {}
    for name, gap in missing.items():
        by_cause.setdefault((gap["reason"], gap["remedy"]), []).append(name)
    for (reason, remedy), names in by_cause.items():
        lines.append(f"missing  without {', '.join(names)}: {reason}. Remedy: {remedy}")
    return "".join(f"\n{line}" for line in lines)


def after_verification(found: CheckedSet, failures: Mapping[str, str]) -> str:
    """Returns the lines that `verify-model` adds for a set, of whose runs some may have these failures."""
    valid, members = found.valid, found.members
    if found.complete:
        steps = next(iter(valid.values())).planned_steps
        lines = [
            f"set      complete: {found.folder} has a certified model without each of {', '.join(members)}. All "
            f"belong to this model, and have {steps} planned steps"
        ]
    else:
        lines = [
            f"set      {'false' if found.false else 'incomplete'}: {len(valid)} of the {len(members)} models that "
            f"each leave a site out are valid{', those without ' * bool(valid)}{', '.join(valid)}"
        ]
    if found.missing:
        lines.append(f"missing  without {', '.join(found.missing)}")
    lines += [f"false    {problem}" for problem in found.false]
    lines += [f"{remark.label:<8} in the set, {remark}" for remark in remarks(valid.values())]
    counted = contribution_words.of_set({name: found.records.get(name) for name in valid})
    return "".join(f"\n{line}" for line in lines) + failure_lines(failures) + counted
