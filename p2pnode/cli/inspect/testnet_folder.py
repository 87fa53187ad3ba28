"""Reads the folder of a finished testnet. Its homes may have begun other runs since."""

from contextlib import suppress
from functools import cached_property
from pathlib import Path

from p2pnode.cli.inspect import left_out
from p2pnode.cli.inspect.site_report import read_results
from p2pnode.cli.rendering.names import Names
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.outputs.estimates import EstimatesJson
from p2pnode.outputs.left_out import LeftOutJson
from p2pnode.outputs.summary import as_summary
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs

REMEDY = "run the testnet again"


class TestnetFolder:
    """Gives the results that only the homes of a testnet's honest nodes have.

    Raises:
        ConfigError: if the summary is missing or damaged.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.summary = as_summary(read_results(NetworkFolder(path).summary, REMEDY))
        self.homes = {node["name"]: Home(path / node["name"]) for node in self.summary["honest"]}

    @cached_property
    def genesis(self) -> Genesis | None:
        """Returns the genesis with which the run has ended. It differs from the first one after an early stop."""
        first = genesis_in(NetworkFolder(self.path).genesis)
        if first is None:
            return None
        runs = (run for home in self.homes.values() if (run := Runs(home).of(first)) is not None and run.finished)
        return next((run.genesis for run in runs), first)

    @property
    def failure(self) -> str | None:
        """Returns the first reason why the testnet has failed, or None if it has succeeded."""
        return next(iter(self.summary.get("failures", ())), None)

    @property
    def runs(self) -> list[Home]:
        """Returns a view of the testnet's run in each honest home that still has it."""
        runs = [Runs(home).of(self.genesis) for home in self.homes.values()] if self.genesis else []
        return [run.files for run in runs if run is not None and not run.entry.deleted]

    def names(self, genesis: Genesis | None) -> Names:
        """Returns the names in a run of these nodes, which may be a later run than the testnet's."""
        tables = {}
        for name, home in self.homes.items():
            with suppress(ConfigError):  # the node then keeps its own name
                if table := NodeConfig.load(home.config).table:
                    tables[name] = Path(table).name
        attackers = [node["name"] for node in self.summary.get("attackers", ())]
        return Names(names_in(genesis).target, tables, attackers if genesis == self.genesis else ())

    def left_out(self) -> LeftOutJson | None:
        """Returns the figures of the runs that each leave a site out, if there are any."""
        return None if self.genesis is None else left_out.of_homes([*self.homes.values()], self.genesis)

    def estimates(self) -> EstimatesJson:
        """Returns the study's estimates from the first honest node that has them. All have the same ones.

        Raises:
            P2PNodeError: with the first node's reason, if none has them.
        """
        from p2pnode.export.estimates import read_estimates

        errors = []
        for run in self.runs:
            try:
                return read_estimates(run)
            except P2PNodeError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        raise ConfigError(f"{self.path}: no honest node has the run any more", remedy=REMEDY, code="estimates.no-run")


def names_in(genesis: Genesis | None) -> Names:
    """Returns the names of a network whose members have chosen theirs."""
    return Names(None if genesis is None or genesis.training.data is None else genesis.training.data.target)


def names_of_home(folder: Path, genesis: Genesis | None) -> Names:
    """Returns the names in a run of this home. If it lies in the folder of its testnet, they are the testnet's."""
    parent = folder.resolve().parent
    keys = {member.public_key for member in genesis.members} if genesis else set()
    with suppress(ConfigError):  # the parent is then no testnet's folder
        first = genesis_in(NetworkFolder(parent).genesis)
        if first is not None and any(member.public_key in keys for member in first.members):
            return TestnetFolder(parent).names(genesis)
    return names_in(genesis)
