"""Checks that a network is of a kind that a user's own training loop can join."""

from p2pnode.config.genesis import Genesis
from p2pnode.config.script_settings import require_read
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.remedies import remedies_for
from p2pnode.config.settings.table import require_compatible
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError


def require_loop_network(genesis: Genesis, home: Home) -> None:
    """Checks that a script's own training loop can take part in the network that this genesis describes.

    Raises:
        ConfigError: The network has a setting that a loop cannot honour, such as `--privacy`, or trains a built-in
            task. Or the script has not read one of the network's settings.
    """
    training = genesis.training
    with remedies_for(flags=()):
        require_compatible(genesis.choices | {"facts": Facts(loop=True)})
    if not training.has_coded_model:
        what = f"is of the built-in task {training.task}"
        raise ConfigError(
            f"{home.genesis}: this network {what}",
            remedy="create one from the script: p2pnode init … -- python SCRIPT",
            code="attach.built-in-task",
        )
    require_read(training.setting)
