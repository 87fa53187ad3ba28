"""Ties all that a node can send to the topics of the consent, in `p2pnode/config/site/disclosure.py`.

A site's consent must have one of the topics of each thing that the site sends. Before you add an entry here, check
that the topic's text says what the new thing reveals.
"""

_PROTOCOL = ("protocol",)

MESSAGES = {
    "usage": ("usage",),
    "described": ("description", "epoch"),
    "rate": ("schedule",),
    **dict.fromkeys(("round", "proposal"), ("updates",)),
    **dict.fromkeys(("echo", "certificate", "uncertified header", "header echo", "ready", "evidence"), _PROTOCOL),
    **dict.fromkeys(("want", "have", "available", "pull", "gone", "done", "hello", "entered", "heartbeat"), _PROTOCOL),
    **dict.fromkeys(("approval", "stop", "wish", "offer", "renewal", "prepare", "commit", "decision"), _PROTOCOL),
    **dict.fromkeys(("witness report", "fetch", "lacks", "vouch", "listing", "missing", "pieces", "begin"), _PROTOCOL),
    **dict.fromkeys(("want seeds", "seeds", "coin shares"), ("updates",)),
    **dict.fromkeys(("seal", "model certificate"), ("final model",)),
}
"""The kinds of messages, and of the bodies of a round's message."""

SECTIONS = {
    "update": ("updates",),
    "study": ("estimates",),
    "gradient_sizes": ("gradients",),
    "opinions": ("opinions",),
    "scores": ("scores",),
    "opening": ("statistics", "labels"),
    "closing": ("final model",),
    "takeover": _PROTOCOL,
}
"""The sections of a round's payload."""

DESCRIPTION = {**dict.fromkeys(("columns", "classes", "magnitude", "shared"), ("description",)), "epoch": ("epoch",)}
"""The fields of the message `described`."""

FOUNDING = {
    **dict.fromkeys(("version", "kind", "secret", "key", "proof", "terms", "card", "refusal", "waiting"), _PROTOCOL),
    **dict.fromkeys(("pledge", "share", "shares", "lot", "past", "renewed", "relays"), _PROTOCOL),
    **dict.fromkeys(("genesis", "running"), ("schema", "settings", "protocol")),
    **dict.fromkeys(("start_bytes", "start_digest"), ("start",)),
}
"""The fields of the requests and replies by which a site joins."""

TOPICS = {"message": MESSAGES, "section": SECTIONS, "description": DESCRIPTION}
