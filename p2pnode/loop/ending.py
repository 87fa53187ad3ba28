"""Records in a home's log why a script's node has ended, so that the commands can state it later."""

from p2pnode.errors import CalledBack, P2PNodeError
from p2pnode.extensions.user_code import describe_error
from p2pnode.monitoring.log import Log


def log_end(log: Log, error: BaseException, *, refusal: bool = False) -> None:
    """Logs the error that has ended a node. A `refusal` has kept the node from starting."""
    reason = str(error) if isinstance(error, P2PNodeError) else describe_error(error)
    if isinstance(error, CalledBack):
        log.info("returns", reason=error.text)
    elif refusal:
        log.error("refused", reason=reason)
    else:
        log.error("failed", reason=reason)
