"""Records in a home's log why a script's node has ended, so that the commands can state it later."""

from p2pnode.errors import CalledBack, P2PNodeError
from p2pnode.extensions.user_code import describe_error
from p2pnode.monitoring.log import Log

_BY_SIGNAL = range(129, 160)
"""By convention, a process that a signal stops exits with 128 plus the signal's number."""


def is_failure(error: BaseException) -> bool:
    """Returns whether a script that ends by this exception has failed. An interrupt or a signal only stops it."""
    if isinstance(error, SystemExit):
        return bool(error.code) and error.code not in _BY_SIGNAL
    return isinstance(error, Exception)


def log_end(log: Log, error: BaseException, *, refusal: bool = False) -> None:
    """Logs the error that has ended a node. A `refusal` has kept the node from starting."""
    reason = str(error) if isinstance(error, P2PNodeError) else describe_error(error)
    if isinstance(error, CalledBack):
        log.info("returns", reason=error.text)
    elif refusal:
        log.error("refused", reason=reason)
    else:
        log.error("failed", reason=reason)
