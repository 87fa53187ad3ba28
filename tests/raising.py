"""Lets a test expect an error by its code, so that the wording of the message is free to change."""

from contextlib import contextmanager

import pytest

from p2pnode.errors import ConfigError


@contextmanager
def raises(code, kind=ConfigError, match=None):
    """Expect an error of this class and code. Use `match` only for a value that the message must name."""
    with pytest.raises(kind, match=match) as raised:
        yield raised
    assert raised.value.code == code, raised.value
