"""The command `verify-evidence`."""

from pathlib import Path
from typing import Annotated

import typer

from p2pnode.cli.console import print_result
from p2pnode.cli.options import AsJson
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.errors import P2PNodeError, WireError
from p2pnode.legacy.formats import EVIDENCE
from p2pnode.network.codec import decode_evidence
from p2pnode.system.network_name import network_name
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, read_bytes

commands = typer.Typer()


@commands.command("verify-evidence")
def verify_evidence(
    file: Annotated[Path, typer.Argument(help="An evidence file.")],
    genesis: Annotated[Path, typer.Option(help="The network's genesis.")],
    as_json: AsJson = False,
) -> None:
    """Verify a proof that a node equivocated. Exit code 1 if the proof is invalid.

    Only the network's genesis is needed.
    """
    network = Genesis.read(genesis)
    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in network.members])
    data = read_bytes(file, RECORD_FILE_BYTES_MAX, "name an evidence file")
    EVIDENCE.refuse_newer_mark(data, file)
    try:
        evidence = decode_evidence(data)
    except WireError as error:
        raise P2PNodeError(f"{file} proves nothing: {error}", code="evidence.malformed") from error
    theirs = evidence.first.header.network
    if theirs != network.network:
        raise P2PNodeError(
            f"{file} proves nothing in network {network_name(network.network)}: it is of {network_name(theirs)}",
            remedy="name that network's genesis. The home where you found the proof has it in the same folder",
            code="evidence.other-network",
        )
    if not evidence.holds(network.network, keys):
        raise P2PNodeError(
            f"{file} proves nothing: it lacks two signed headers for one slot of this network",
            code="evidence.does-not-hold",
        )
    accused, slot = network.members[evidence.accused].name, evidence.first.header.slot
    text = f"{accused} equivocated: it signed two vectors for step {slot.step}"
    for signed in (evidence.first, evidence.second):
        text += f"\n  {signed.header.digest.hex()}"
    result = {"accused": accused, "fault": "equivocated", "step": slot.step, "sub_round": slot.sub_round}
    print_result(result, lambda _: text, as_json=as_json)
