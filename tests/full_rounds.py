"""Takes the machine's speed out of real networks of `consensus`, for tests that compare their models.

With f > 0, a member that falls a quarter of a second behind cuts its local steps short, whatever the `patience` of the
genesis. A round also goes on without a member that is late, or has not started. Each changes the model.
`tests/simulation` checks these timers in virtual time.

`python -m tests.full_rounds` is the `p2pnode` command with full rounds.
"""

from contextlib import contextmanager
from unittest.mock import patch

from p2pnode.__main__ import main
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.timing.patience import Patience
from tests.commands import PATIENCE_S


def never_hurried():
    """Within this context, each member of this process takes all its local steps."""
    return patch.object(Patience, "must_hurry", lambda *_: False)


@contextmanager
def in_full_rounds():
    """Within this context, each round also waits for all members, so all of them must run."""
    with (
        never_hurried(),
        patch.object(Plan, "patience", lambda *_: PATIENCE_S),
        patch.object(Plan, "wait_at_start", lambda *_, voted: PATIENCE_S),
    ):
        yield


if __name__ == "__main__":
    with in_full_rounds():
        main()
