"""A site's side: asks the founder, whom it trusts for nothing but having the key that the site expects."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Protocol

import blake3

from p2pnode.aggregation.registry import plugin_in
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey, presented_key
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError, Malformed, P2PNodeError, disk_errors
from p2pnode.legacy.genesis import GENESIS
from p2pnode.network.relay.connect import Route, StreamEnd, connect, streams_of
from p2pnode.network.relay.failures import Blocked, Cause, Failure, Unreachable
from p2pnode.node.membership.founding.draw import UNDRAWN, Ticket, pledge_of
from p2pnode.node.membership.founding.messages import (
    ROOM,
    Kind,
    OtherVersion,
    Refusal,
    Reply,
    Request,
    encode,
    receive,
)
from p2pnode.node.membership.founding.terms import Terms, require_room
from p2pnode.system.files import write_all

ABSENCE_S = 600.0
"""A site that has accepted waits so long for a founder that does not answer."""

_RETRY_S = 1.0
_HOLD_MIN_S = 0.05
_ANSWER_S = 60.0
_CHUNK_BYTES = 2**18

_REFUSALS: dict[Refusal, tuple[str, str, str]] = {
    "unknown": (
        "invitation.unknown",
        "the founder does not know this invitation, or has replaced it",
        "ask for the present one",
    ),
    "used": (
        "invitation.already-used",
        "this invitation has been used",
        "if this site used it, repeat the command with that --home. If another invited site used it by mistake, let "
        "that one paste its own line with the same --home, and then repeat this command. Else tell the founder at "
        "once, who repeats its command with --renew NAME",
    ),
    "expired": (
        "invitation.expired",
        "this invitation has expired",
        "ask the founder for a new one",
    ),
    "changed": (
        "invitation.offer-changed",
        "the offer has changed since this site read it",
        "repeat the command, to see the new one",
    ),
    "card": (
        "card.refused",
        "the founder cannot use this site's card: another site has its address or key, or the network cannot be "
        "relayed",
        "give another --address",
    ),
    "version": (
        "invitation.other-release",
        "the other side runs another release of p2pnode",
        "install the same one on both",
    ),
    "left-out": (
        "proposal.leaves-site-out",
        "its proposal goes on without this home's key",
        "if that is wrong, tell the other members before they approve it",
    ),
    "redrawn": (
        "invitation.circles-redrawn",
        "the draw of the circles began anew after this site had revealed its share",
        "ask the founder why, since it may try for circles that it likes; then repeat the command",
    ),
    "repeated": (
        "proposal.repeats-experiment",
        "with this home's key, the proposal is an experiment that the members have had",
        "ask the proposer to change an option, such as --seed; or name a new home by --home FOLDER",
    ),
}
"""The code, the text and the remedy of the error for each reason that a founder gives for a refusal."""


class Tickets(Protocol):
    """Keeps a site's part in the draw of circles over a restart."""

    def ticket(self, terms: str) -> Ticket:
        """The kept one for the terms of this digest; else a new one, which is kept from now on."""

    def keep_ticket(self, ticket: Ticket) -> None: ...


class Refused(ConfigError):
    """The founder answered, and does not grant the request."""

    code = "invitation.refused"

    def __init__(self, refusal: Refusal) -> None:
        code, text, remedy = _REFUSALS[refusal]
        super().__init__(text, code=code, remedy=remedy)
        self.refusal = refusal


class NoAnswer(P2PNodeError):
    """The founder cannot be reached, for these failures. Without any, it was reached but did not answer."""

    code = "invitation.no-answer"

    def __init__(self, *failures: Failure) -> None:
        super().__init__("; ".join(map(str, failures)) or "it closes the connection, or is silent")
        self.failures = failures

    @property
    def obstacle_remedy(self) -> str | None:
        """For an obstacle between the two; None if it seems that the founder just does not listen."""
        for failure in self.failures:
            if failure.cause in ((Cause.CLOSED,) if failure.way.relay is None else (Cause.ABSENT, Cause.DECLINED)):
                return None
        return "; or ".join(dict.fromkeys(failure.remedy for failure in self.failures)) or None

    @property
    def may_be_a_move(self) -> bool:
        """Returns whether a wrong address of the founder would explain the failures."""
        return any(failure.may_be_a_move for failure in self.failures)


class Guest:
    """One site's requests to one founder.

    Args:
        founder, address, relays: the founder's public key, and where it listens.
        warn: is told when the founder stops answering.
        large_start: whether the owner takes initial weights that the trained parameters do not explain.
    """

    def __init__(
        self,
        key: NodeKey,
        secret: bytes,
        founder: bytes,
        address: str | None,
        relays: Sequence[RelayUrl],
        warn: Callable[[str], None] = lambda _: None,
        *,
        large_start: bool = False,
    ) -> None:
        self._large_start = large_start
        self._key, self._secret, self._founder, self._warn = key, secret, founder, warn
        self._route = Route(NodeKey.generate(), founder, address, tuple(relays), ROOM)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE  # `_require_founder` checks the key

    async def offer(self, patience_s: float) -> Terms:
        """The founder's terms. If they name a plug-in, it is not imported, so their recipe is still to be checked.

        Raises:
            ConfigError: if the founder refuses, or offers no valid network.
            NoAnswer: after `patience_s`.
        """
        reply = await self._patiently(lambda: self._ask("offer"), patience_s)
        draft, running = _offered(reply.genesis or {}), None if reply.running is None else _offered(reply.running)
        terms = Terms(draft, reply.start_bytes, reply.start_digest, reply.renewed, reply.relays, running)
        # A network that continues another one would start from this home's model of it.
        if not terms.is_coherent:
            raise ConfigError(
                "the offer is not of a new network",
                remedy="ask for one that p2pnode made",
                code="invitation.invalid-offer",
            )
        if (reply.start_bytes > 0) != (reply.start_digest is not None) or (
            reply.start_bytes and draft.training.model is None
        ):
            raise ConfigError(
                "the offer's initial weights fit no model",
                remedy="ask for an offer that p2pnode made",
                code="invitation.invalid-offer",
            )
        if terms.has_large_start and not self._large_start:
            raise ConfigError(
                f"the offer's initial weights take {terms.start_bytes:,} bytes, far more than its trained parameters "
                "need",
                remedy="if the model has a frozen or personal part of that size, add --large-start",
                code="invitation.large-initial-weights",
            )
        return terms

    async def past(self, terms: Terms, own: dict[str, int], patience_s: float) -> dict[str, int]:
        """Exchange the steps of common networks. Raises as `offer`."""
        return (await self._patiently(lambda: self._ask("past", terms, past=own), patience_s)).past

    async def fetch_start(self, terms: Terms, file: Path, patience_s: float, progress: Callable[[int], None]) -> None:
        """Write the initial weights to a file. Raises as `offer`, also if they do not fit or are not as offered."""
        require_room(terms, file.parent)

        async def fetch() -> str:
            digest, left = blake3.blake3(), terms.start_bytes
            async with self._asking("start", terms) as (_, reader):
                with disk_errors(file):
                    out = file.open("wb", buffering=0)
                with out:
                    while left:
                        async with asyncio.timeout(_ANSWER_S):
                            chunk = await reader.readexactly(min(left, _CHUNK_BYTES))
                        with disk_errors(file):
                            write_all(out.fileno(), chunk)
                        digest.update(chunk)
                        left -= len(chunk)
                        progress(terms.start_bytes - left)
            return digest.hexdigest()

        if await self._patiently(fetch, patience_s) != terms.start_digest:
            raise ConfigError(
                "the initial weights are not the offered ones",
                remedy="repeat the command",
                code="invitation.other-initial-weights",
            )

    async def accept(
        self,
        terms: Terms,
        card: Member | None,
        waiting: Callable[[Sequence[str]], None],
        tickets: Tickets,
        *known: Member,
    ) -> Genesis:
        """Accept, and wait until all have. The genesis has these terms, this card and the known ones.

        Raises as `offer`, after `ABSENCE_S`.
        """
        ticket = None if terms.draft.deal is None else tickets.ticket(terms.digest)
        if ticket is None:
            reply = await self._granted(partial(self._ask, "accept", terms, card), waiting)
        else:
            if ticket.lot is None:
                accept = partial(self._ask, "accept", terms, card, pledge=pledge_of(ticket.share))
                lot = (await self._granted(accept, waiting)).lot or UNDRAWN
                tickets.keep_ticket(ticket := ticket.model_copy(update={"lot": lot}))
            try:
                reveal = partial(self._ask, "reveal", terms, share=ticket.share, lot=ticket.lot)
                reply = await self._granted(reveal, waiting)
            except Refused:
                tickets.keep_ticket(Ticket.new(terms.digest))
                raise
        genesis = Genesis.checked(reply.genesis or {}, "the founder's genesis")
        terms.require_kept(genesis, *filter(None, [card]), *known, ticket=ticket, shares=reply.shares)
        return genesis

    async def _granted(self, ask: Callable[[], Awaitable[Reply]], waiting: Callable[[Sequence[str]], None]) -> Reply:
        known: Sequence[str] = ()
        while (reply := await self._patiently(ask, ABSENCE_S)).genesis is None and reply.lot is None:
            if reply.waiting != known:
                waiting(known := reply.waiting)
            await asyncio.sleep(_HOLD_MIN_S)
        return reply

    async def confirm(self, terms: str, *, for_all: bool = False) -> None:
        """Tell the founder that this site has the genesis, if it still listens.

        Args:
            terms: their digest.
            for_all: also wait until the other sites have it.
        """
        with suppress(NoAnswer, Refused):
            while (await self._patiently(lambda: self._ask("confirm", terms), _RETRY_S)).waiting and for_all:
                await asyncio.sleep(_HOLD_MIN_S)

    async def _patiently[Outcome](self, attempt: Callable[[], Awaitable[Outcome]], seconds: float) -> Outcome:
        deadline, warned = None, False
        while True:
            try:
                return await attempt()
            except NoAnswer as error:
                deadline = deadline or time.monotonic() + seconds
                if time.monotonic() >= deadline:
                    raise
                if seconds == ABSENCE_S and not warned:
                    warned = True
                    self._warn(f"no answer; trying again for {seconds / 60:g} minutes: {error}")
            await asyncio.sleep(min(_RETRY_S, seconds))

    async def _ask(
        self, kind: Kind, terms: Terms | str | None = None, card: Member | None = None, **fields: object
    ) -> Reply:
        async with self._asking(kind, terms, card, **fields) as (reply, _):
            return reply

    @asynccontextmanager
    async def _asking(
        self, kind: Kind, terms: Terms | str | None, card: Member | None = None, **fields: object
    ) -> AsyncIterator[tuple[Reply, asyncio.StreamReader]]:
        digest = terms.digest if isinstance(terms, Terms) else terms
        request = Request.signed(kind, self._key, self._founder, self._secret, digest, card).model_copy(update=fields)
        try:
            reader, writer = streams_of(await connect(self._route, StreamEnd, self._tls, self._require_founder))
        except Unreachable as error:
            raise NoAnswer(*error.failures) from error
        try:
            writer.write(encode(request))
            async with asyncio.timeout(_ANSWER_S):
                reply = await receive(Reply, reader)
            if reply.refusal is not None:
                raise Refused(reply.refusal)
            yield reply, reader
        except OtherVersion as error:
            raise Refused("version") from error
        except Malformed as error:
            raise ConfigError(f"the reply is invalid: {error}", code="invitation.invalid-reply") from error
        except (OSError, EOFError) as error:
            raise NoAnswer from error
        finally:
            writer.transport.abort()

    def _require_founder(self, transport: asyncio.BaseTransport) -> None:
        """The handshake has proven that the other end has the private key of its certificate."""
        certificate = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        if presented_key(certificate or b"") != self._founder:
            raise Blocked(Cause.FOREIGN_CERTIFICATE, "it shows the certificate of another key, so nothing was sent")


def _offered(values: dict[str, object]) -> Genesis:
    """The genesis of an offer, checked as far as that imports no plug-in."""
    GENESIS.refuse_newer(values.get("version"), "the offer")
    recipe = values.get("recipe")
    rule = recipe.get("rule") if isinstance(recipe, dict) else None
    if isinstance(rule, str) and plugin_in(rule):
        return check(Genesis, values, "the offer")
    return Genesis.checked(values, "the offer")
