"""This module checks a network against a site's policy: the least protection that its `node.toml` demands."""

import json
from collections.abc import Iterator
from typing import Any

from p2pnode.config.data_schema import name_key
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.protocols.committee import f_after_expulsion


def violations(config: NodeConfig, genesis: Genesis, expelled: int = 0) -> Iterator[Finding]:
    """Yield a bad finding for each way in which the network protects the site less than its `node.toml` demands.

    The policy can demand secure aggregation, a least number f of tolerated Byzantine members, limits on the privacy
    budget, and a list of the only columns that the node may read. It can refuse the sums of Newton's method.

    Args:
        expelled: the number of members that this run has removed because they were proven to equivocate. Each of them
            lowers the demanded f by one.
    """
    training, schema = genesis.training, genesis.training.data

    def refusal(code: str, key: str, text: str, wanted: str) -> Finding:
        remedy = f"take part only in a network {wanted}, or change `{key}` in node.toml"
        return Finding(f"policy.{code}", "bad", f"{text}, against this site's policy", remedy)

    if config.require_secure_aggregation and not genesis.recipe.secure_aggregation:
        yield refusal("masks", "require_secure_aggregation", "updates are not masked", "with secure aggregation")
    if config.refuse_matrices and training.newton and not genesis.recipe.secure_aggregation:
        text = "the node would send information matrices of its rows"
        yield refusal("matrices", "refuse_matrices", text, "with --no-newton or --secure-aggregation")
    if genesis.f < f_after_expulsion(config.f_min, expelled):
        text = f"the network tolerates {genesis.f} Byzantine members"
        yield refusal("f", "f_min", text, f"with f ≥ {f_after_expulsion(config.f_min, expelled)}")
    if config.epsilon_max is not None:
        if training.privacy is None or training.privacy > config.epsilon_max:
            text = "updates have no noise" if training.privacy is None else f"ε is {training.privacy:g}"
            yield refusal("epsilon", "epsilon_max", text, f"with ε ≤ {config.epsilon_max:g}")
        if training.delta is not None and training.delta > config.delta_max:
            yield refusal("delta", "delta_max", f"δ is {training.delta:g}", f"with δ ≤ {config.delta_max:g}")
        if genesis.recipe.shared_noise and not config.trust_shared_noise:
            text = "the noise is shared, so ε rests on the other members"
            yield refusal("shared-noise", "trust_shared_noise", text, "in which each site adds its own noise")
    if config.readable_columns is not None and schema is not None:
        allowed = set(map(name_key, config.readable_columns))
        if others := [repr(name) for name in schema.columns_read if name_key(name) not in allowed]:
            yield refusal("columns", "readable_columns", f"the node would read {', '.join(others)}", "without them")
        # The header is checked too, or a schema could give a permitted name to any column of a file without a header
        # row.
        if schema.header and [*map(name_key, schema.header)] != [*map(name_key, config.table_header)]:
            text = f"a table without a header row would get the columns {', '.join(schema.header)}"
            line = f"table_header = {json.dumps(schema.header, ensure_ascii=False)}"
            remedy = f"if this site's table has a header row, or just these columns, write into node.toml: {line}"
            yield Finding("policy.header", "bad", f"{text}, against this site's policy", remedy)


def policy_of(genesis: Genesis, config: NodeConfig) -> dict[str, Any]:
    """Return the entries of `node.toml` that would make the site demand this network's protection of all later ones.

    Entries that `config` has already are left out. The network must meet the present policy, or the entries could
    weaken it.
    """
    training, schema = genesis.training, genesis.training.data
    entries: dict[str, Any] = {}
    if genesis.recipe.secure_aggregation:
        # The policy also fixes f, because more than f Byzantine members can lift the masks.
        entries |= {"require_secure_aggregation": True, "f_min": genesis.f}
    if training.privacy is not None:
        entries |= {"epsilon_max": training.privacy, "delta_max": training.delta}
    if genesis.recipe.shared_noise:
        entries["trust_shared_noise"] = True
    if schema is not None and schema.columns_read:
        entries["readable_columns"] = list(schema.columns_read)
        entries |= {"table_header": list(schema.header)} if schema.header else {}
    return {key: value for key, value in entries.items() if value != getattr(config, key)}
