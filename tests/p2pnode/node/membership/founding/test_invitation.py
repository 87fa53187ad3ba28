import string
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config.relay_url import PATH_MAX, RELAYS_MAX, RelayUrl
from p2pnode.errors import ConfigError
from p2pnode.node.membership.founding.invitation import Invitation

RELAY = RelayUrl("relay.example.org:443", "T" * 22, secure=True)
INVITATION = Invitation("st-anna", bytes(range(32)), bytes(range(100, 116)), 1_800_000_000, "192.0.2.1:7000", (RELAY,))


@pytest.mark.long
@given(
    st.from_regex(r"[a-z0-9][a-z0-9-]{0,62}", fullmatch=True),
    st.binary(min_size=48, max_size=48),
    st.integers(0, 2**40 - 1),
    st.sampled_from([("[::1]:1", ()), (None, (RELAY,)), ("host:7000", (RELAY, RELAY))]),
)
def test_invitation_is_read_as_it_was_written(site, random, expires, places):
    invitation = Invitation(site, random[:32], random[32:], expires, *places)
    assert Invitation.parse(invitation.text) == invitation


def test_longest_relays_with_paths_fit():
    host = ".".join(["h" * 61] * 4)
    relay = RelayUrl.parse(f"wss://{host}:65535/{'P' * (PATH_MAX - 1)}/{'T' * 64}")
    invitation = replace(INVITATION, site="s" * 63, address=relay.address, relays=(relay,) * RELAYS_MAX)
    assert Invitation.parse(invitation.text) == invitation


def test_what_a_mail_does_to_it_is_undone():
    text = INVITATION.text
    assert Invitation.parse(f" “{text[:70]}\r\n  {text[70:].upper()}”.\n") == INVITATION


@pytest.mark.long
def test_every_wrong_missing_or_swapped_character_is_refused_without_repeating_the_secret():
    text = INVITATION.text
    typos = {text[:end] for end in range(len(text))}
    for i in range(len(text)):
        typos |= {text[:i] + other + text[i + 1 :] for other in ("", *string.ascii_lowercase[::5], "2", "0")}
        typos.add(text[:i] + text[i + 1 : i + 2] + text[i] + text[i + 2 :])
    for typo in typos - {text}:
        with pytest.raises(ConfigError) as error:
            Invitation.parse(typo)
        assert error.value.code in {"invitation.mistyped", "invitation.not-an-invitation", "file.newer-format"}
        assert text[70:90] not in str(error.value)


@pytest.mark.parametrize("wrong", [{"site": "../up"}, {"address": "host:1\x1b"}, {"address": None, "relays": ()}])
def test_valid_checksum_does_not_excuse_a_wrong_name_or_place(wrong):
    with pytest.raises(ConfigError):
        Invitation.parse(replace(INVITATION, **wrong).text)
