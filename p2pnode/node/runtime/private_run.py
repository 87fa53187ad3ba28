"""Keeps a home's privacy budget over all its runs, and over crashes.

The journal of signatures has the steps that the node took part in, in each network. The file `privacy.json` has the
noise of each run, and `p2pnode.training.differential_privacy.ledger` adds both up. So a restart spends nothing twice,
and a lost file ends the home's private runs instead of renewing its budget.
"""

import os
from collections.abc import Iterator, Mapping

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, unless_bad
from p2pnode.legacy.formats import PRIVACY
from p2pnode.sitedata.privacy_record import KEY, PrivacyRecord, protected_group, read_privacy
from p2pnode.storage.json_records import save_json
from p2pnode.training.differential_privacy.ledger import Ledger, PrivateRun, paid_scales
from p2pnode.training.differential_privacy.private_gradients import SECRET_BYTES, PrivateSums

_PURPOSE = "p2pnode 2026 samples and noise of a private run"


def conflicts(home: Home, genesis: Genesis, key: bytes, used_steps: Mapping[bytes, int]) -> Iterator[Finding]:
    """Why the home's other runs forbid it this network. It changes nothing.

    Args:
        key: the node's public key.
        used_steps: as for `private_sums`.
    """
    return _ledger(home, genesis, key, used_steps).conflicts(genesis)


def pay_for_scales(home: Home, genesis: Genesis) -> None:
    """Enters the private scales of this network into the ledger. A founder calls it before anyone can see them."""
    rows, runs = _read(home)
    if (scales := rows.scales | paid_scales(genesis)) != rows.scales:
        _write(home, rows.model_copy(update={"scales": scales}), runs)


def private_sums(
    home: Home, genesis: Genesis, key: NodeKey, used_steps: Mapping[bytes, int], local_batch: int, samples: int
) -> PrivateSums | None:
    """The samples and the noise of a node, with what is left of its budget; None in a network without privacy.

    Args:
        used_steps: for each network, the first step of which the node has sent nothing, and saved nothing to send.
        local_batch: expected samples in a gradient of this node.
        samples: in the node's data.

    Raises:
        ConfigError: for any of the `conflicts`, or if the node's data have changed.
        DiskError: if the disk fails.
    """
    network, ledger = genesis.network, _ledger(home, genesis, key.public_key, used_steps)
    unless_bad(ledger.conflicts(genesis))  # also with the steps that are saved, but unsigned
    if genesis.training.privacy is None:
        return None
    run = ledger.entry(genesis, local_batch, samples)
    if network not in used_steps:
        pay_for_scales(home, genesis)
        _write(home, _read(home)[0], {**ledger.runs, network: run})
    budget, used = ledger.budget(genesis, run, local_batch), max(run.first_step, used_steps.get(network, 0))
    # Shared noise is fresh for each payload, so a home from a backup must not repeat the samples either.
    secret = os.urandom(SECRET_BYTES) if budget.is_shared else key.secret(_PURPOSE, network)
    return PrivateSums(budget, secret, used * run.local_steps, run.first_step * run.local_steps)


def _ledger(home: Home, genesis: Genesis, key: bytes, used_steps: Mapping[bytes, int]) -> Ledger:
    rows, runs = _read(home)
    return Ledger(key, runs, used_steps, home.privacy, protected_group(home, genesis), rows.scales)


def _read(home: Home) -> tuple[PrivacyRecord, dict[bytes, PrivateRun]]:
    rows, values = read_privacy(home)
    try:
        return rows, {bytes.fromhex(network): check(PrivateRun, run, home.privacy) for network, run in values.items()}
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"{home.privacy}: damaged ({error})", remedy="restore it from a backup", code="privacy.damaged-ledger"
        ) from error


def _write(home: Home, rows: PrivacyRecord, runs: Mapping[bytes, PrivateRun]) -> None:
    entries = {network.hex(): run.model_dump() for network, run in runs.items()}
    save_json(home.privacy, PRIVACY, {**entries, KEY: rows.model_dump()}, indent=2)
