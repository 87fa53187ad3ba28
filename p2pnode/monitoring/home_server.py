"""The admin server of a home. While it listens, a file tells `status` and `top` its address."""

from collections.abc import Callable
from contextlib import suppress

from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import disk_errors
from p2pnode.monitoring.server import AdminServer
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.status import StatusJson


class HomeServer(AdminServer):
    """The functions are those of `AdminServer`."""

    def __init__(
        self,
        home: Home,
        config: NodeConfig,
        status: Callable[[], StatusJson],
        not_ready_reason: Callable[[], str | None],
        history: Callable[[int], HistoryJson],
    ) -> None:
        super().__init__(config.admin, status, not_ready_reason, history, [config.name, *config.allowed_hosts])
        self._file = home.admin

    async def start(self) -> None:
        await super().start()
        with disk_errors(self._file):
            self._file.write_text(self.address + "\n", encoding="utf-8")

    async def stop(self) -> None:
        await super().stop()
        with suppress(OSError):  # a stale address does no harm
            self._file.unlink()
