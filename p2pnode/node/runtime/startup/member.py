"""Admits a home to its network, and loads the identity with which its node takes part."""

from dataclasses import dataclass

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt
from p2pnode.config.site.home import Home, load_genesis, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.log import OPENED, Log
from p2pnode.node.admission import admit
from p2pnode.node.membership.decisions import latest_genesis
from p2pnode.node.membership.upgrade import upgrade
from p2pnode.protocols.header import PeerId
from p2pnode.storage.homes.run_changes import take_up


@dataclass(frozen=True, slots=True)
class AdmittedMember:
    """A home that has passed the gate into a network.

    Args:
        genesis: that network's, which is the last one of the home's present run.
        me: the node's index among the members.
        key: signs as this node.
        log: receives the node's events.
    """

    home: Home
    genesis: Genesis
    config: NodeConfig
    me: PeerId
    key: NodeKey
    log: Log


def admit_member(home: Home, config: NodeConfig, log: Log, ask: PassphrasePrompt) -> AdmittedMember:
    """Opens the home's run and its key. `ask` gives the passphrase, if the key is sealed. Raises as `open_run`."""
    genesis = open_run(home, config, log)
    me, key = load_member(home, genesis, config.name, ask)
    return AdmittedMember(home, genesis, config, me, key, log)


def open_run(home: Home, config: NodeConfig, log: Log) -> Genesis:
    """Make the run of the home's genesis the present one. Returns the genesis of its last network.

    An unfinished run of an earlier release is upgraded here.

    Call it before reading the home's initial weights or checkpoint, which may be those of another run until then.

    Raises:
        ConfigError: if the genesis is wrong, the home may not enter it, or the node cannot resume its run.
        JournalError: if the record of what was signed is damaged or missing.
        DiskError: if the disk fails.
    """
    genesis = load_genesis(home, config)
    log.info(OPENED, network=genesis.first_network.hex())

    def pass_gate(entered: Genesis) -> None:
        for note in admit(home, config, entered):
            log.warning("other terms", code=note.code, reason=note.message)

    pass_gate(genesis)
    take_up(home, genesis, lambda text: log.warning("files kept", reason=text))
    latest = upgrade(home, latest_genesis(home, genesis), log)
    if latest.network != genesis.network:
        pass_gate(latest)
    return latest
