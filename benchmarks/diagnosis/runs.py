"""Runs a drawn network on real nodes, and returns what each site was told."""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from benchmarks.app import BenchFailed
from benchmarks.diagnosis.networks import NetworkPlan
from benchmarks.diagnosis.rows import rows_of_sites
from benchmarks.diagnosis.script import write_inputs
from benchmarks.quality.network import for_scripts
from p2pnode.config.site.home import Home


@dataclass(frozen=True, slots=True)
class SiteOutcome:
    """How a run has ended at one site.

    Args:
        points: The accuracy on the site's held-out rows, or the explained variance, in percent.
        findings: The code and the message of each finding.
    """

    name: str
    points: float
    failed: bool
    findings: list[tuple[str, str]]


def run_network(plan: NetworkPlan, data: Path, folder: Path) -> list[SiteOutcome]:
    """Runs the network in an empty folder. The nodes wait long for each other, so the machine's load matters little."""
    write_inputs(folder, plan, rows_of_sites(plan, data))
    options = f"--nodes {len(plan.sites)} --f {plan.f} --byzantine 0 --recipe {plan.recipe} --steps {plan.steps}"
    options += f" --local-steps {plan.local_steps}" + " --patience 20" * bool(plan.f)
    script = sys.executable, "-m", "benchmarks.diagnosis.script", str(folder)
    command = sys.executable, "-m", "p2pnode", "testnet", "--out", str(folder / "run"), *options.split(), "--", *script
    with for_scripts():
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    homes = [Home(folder / "run" / f"node{index}") for index in range(len(plan.sites))]
    if not all(home.log.exists() for home in homes):
        raise BenchFailed(f"the network of seed {plan.seed} did not start: {done.stderr}")
    return [_outcome(home) for home in homes]


def _outcome(home: Home) -> SiteOutcome:
    if not home.result.exists():
        return SiteOutcome(home.path.name, 0.0, True, [])
    result = json.loads(home.result.read_bytes())
    points = 100 * (result["accuracy"] or result["metrics"].get("explained") or 0.0)
    findings = [(one["code"], one["message"]) for one in result["findings"]]
    return SiteOutcome(result["name"], points, result["failure"] is not None, findings)
