"""Tells of a wrong address or line while a network is made, with the command that corrects it."""

import shlex
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.site.home import Home
from p2pnode.findings import Finding
from p2pnode.monitoring.situation.advice import address_command
from p2pnode.network.own_address import foreign_address, foreign_address_in
from p2pnode.node.membership.founding.homes import has_only_begun_to_join
from p2pnode.storage.homes.run_files import NAMES
from p2pnode.system.user_text import quoted


def of_founder(card: Member, peers: Iterable[str]) -> list[Finding]:
    """Returns a note if the machine lacks the address that the founder is about to put into its invitations."""
    if (foreign := foreign_address(card.address, peers)) is None:
        return []
    repeat = f"repeat the command with `--address {quoted(foreign.suggestion)}`, and send the new lines"
    return [foreign.note(card.name, f"if the address is wrong, press Ctrl-C, {repeat}")]


def of_guest(card: Member, founder: Member) -> list[Finding]:
    """Returns a note if the machine lacks the address with which a site is about to join."""
    if (foreign := foreign_address(card.address, [founder.address])) is None:
        return []
    remedy = (
        f"if this machine is not {card.name}, press Ctrl-C, and paste its own line. If only the address is wrong, "
        f"press Ctrl-C, and repeat the command with `--address {quoted(foreign.suggestion)}`"
    )
    return [foreign.note(card.name, remedy)]


def of_abandoned_homes(name: str) -> list[Finding]:
    """Returns a note for each home in the present folder that has begun to join under another name, and given up.

    Without --home, each line makes its own home. Only the key of the first can give a wrong invitation back.
    """
    notes = []
    for home in (Home(folder.parent) for folder in sorted(Path().glob(f"*/{NAMES.founding}"))):
        if has_only_begun_to_join(home) and home.lock_owner_pid() is None and home.path.name != name:
            text = f"the home {home.path} in this folder has begun to join a network, and may hold another site's place"
            option = f"--home {shlex.quote(str(home.path))}"
            remedy = f"if you pasted a wrong line for it, press Ctrl-C, and repeat this command with `{option}`"
            notes.append(Finding("invitation.abandoned-home", "note", text, remedy))
    return notes


def of_member(home: Home, genesis: Genesis, name: str) -> list[Finding]:
    """Returns a note if the machine lacks the address that this genesis has for its site."""
    foreign = foreign_address_in(genesis, name)
    return [] if foreign is None else [foreign.note_for_member(name, home.path)]


def before_next_run(home: Home, present: Genesis, name: str) -> list[Finding]:
    """Returns the note of `of_member` for a command that holds the home, and must end before the correction."""
    notes = of_member(home, present, name)
    return [replace(one, remedy=f"{one.remedy}. Press Ctrl-C first, and repeat this command then") for one in notes]


def of_joined(home: Home, card: Member, expected: str | None, *, is_final: bool) -> list[Finding]:
    """Returns a note if a site has joined with another address than expected. It can join again until all have."""
    if expected in (None, card.address):
        return []
    remedy = f"let {card.name} press Ctrl-C, and repeat its command with `--address {quoted(expected)}`"
    if is_final:
        remedy = f"run {address_command(home.path, card.name, expected)} at every site, each with its own home"
    text = f"{card.name} has joined as {card.where}, and not as {expected}"
    return [Finding("address.differs", "note", text, f"if that is a mistake, {remedy}")]


def of_proposal(home: Home, present: Genesis, draft: Genesis, name: str, proposer: str) -> list[Finding]:
    """Returns a note for each member that the proposer knows at another address. The home keeps its own addresses."""
    proposed, notes = {member.public_key: member.address for member in draft.members}, []
    for member in present.members:
        if (theirs := proposed.get(member.public_key)) in (None, member.address):
            continue
        who = "this site" if member.name == name else member.name
        remedy = f"if {who} is at {theirs}, run {address_command(home.path, member.name, theirs)} after this command"
        if member.address is not None:
            remedy += f". Otherwise let {proposer} run {address_command(None, member.name, member.address)}"
        text = f"{proposer} has {member.name} at {theirs}, and this home has it at {member.where}"
        notes.append(Finding("address.differs", "note", text, remedy))
    return notes
