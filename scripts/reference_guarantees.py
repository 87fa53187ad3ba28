"""Writes the page of guarantees from the claims that `p2pnode plan` prints."""

from p2pnode.config.recipe import build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.guarantees import FEW_FAULTS, guarantees

_NETWORK = Committee(8, 1)
_OTHER_NETWORKS = {"dsgd": Committee(8, 0), "circles": Committee(1000, 55)}

_HEAD = """\
# Guarantees of each recipe

The table is for each [recipe](recipes.md) with its defaults and eight members, or 1,000 for `circles`.
`p2pnode plan` prints the claims for your size and options. `scripts/docs reference` writes this page from the code.

A **proven** claim has [a proof here](../specification/proofs.md), or an argument in the code or in the cited paper,
given what is **assumed**. No node can check the assumptions. For a claim that is **only measured**, this project has no
proof, but [runs of some settings](../benchmarks.md). Every recipe but `dsgd` assumes at most f faults.

| recipe | proven | also assumed | only measured |
| --- | --- | --- | --- |"""


def page() -> str:
    """Return the whole page as it must be committed."""
    rows: dict[str, list[str]] = {}
    meanings = {}
    for name in RECIPES:
        committee = _OTHER_NETWORKS.get(name, _NETWORK)
        found = guarantees(build_recipe(name, committee), committee)
        columns = (found.proven, found.assumed, found.measured)
        cells = (", ".join(claim.name for claim in column if claim != FEW_FAULTS) or "–" for column in columns)
        rows.setdefault(" | ".join(cells), []).append(f"`{name}`")
        meanings |= {claim.name: claim.meaning for column in columns for claim in column}
    lines = [_HEAD, *(f"| {', '.join(names)} | {claims} |" for claims, names in rows.items())]
    lines += ["", "| term | meaning |", "| --- | --- |"]
    lines += [f"| {name} | {meaning} |" for name, meaning in sorted(meanings.items())]
    return "\n".join(lines) + "\n"
