"""Chooses the run that a home stands for if the user names none.

While a home runs without one site, that is the main run. So nobody gets a model or a report that lacks a site without
asking for it.
"""

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import main_run
from p2pnode.system.user_text import quoted


class NoMainRun(ConfigError):
    """The home's present run leaves `member` out, and the home does not have the main run."""

    code = "home.no-main-run"
    member: str


def default_run(home: Home) -> int | None:
    """Returns the number of the main run if the home's genesis leaves a site out, and else None.

    `Runs.home_of` takes either value.

    Raises:
        NoMainRun: if the home does not have that run.
    """
    genesis = genesis_in(home.genesis)
    if genesis is None or genesis.left_out is None:
        return None
    if (main := main_run(home, genesis)) is None:
        error = NoMainRun(
            f"{home.path}: its present run leaves {genesis.left_out.member} out, and it does not have the main run",
            remedy=f"take the network's model from another site, or choose a run by --run; "
            f"`p2pnode runs {quoted(home.path)}` lists them",
        )
        error.member = genesis.left_out.member
        raise error
    return main.number
