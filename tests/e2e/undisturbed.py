"""A network that nothing disturbs, watched by a real Prometheus: none of our alerts may fire.

`scripts/soak alerts` runs this module: --help
"""

import argparse
import json
import shutil
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.config.site.home import Home
from p2pnode.testbed.testnet.testnet import free_ports

RULES = Path(__file__).parents[2] / "deploy" / "alerts.yaml"
NODES = 5
MINUTES_MIN = 2
START_S = 120
"""Seconds until all nodes serve their metrics."""


@contextmanager
def running(*command):
    """A process that is stopped at the end."""
    process = subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def admin_addresses(homes):
    """Where the nodes serve their metrics, once all do."""
    end = time.monotonic() + START_S
    while not all(home.admin.exists() for home in homes):
        if time.monotonic() > end:
            raise SystemExit(f"not all nodes run after {START_S} s")
        time.sleep(1)
    return [home.admin.read_text().strip() for home in homes]


def ask(port, question):
    """The series that Prometheus answers."""
    query = urllib.parse.urlencode({"query": question})
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query?{query}") as answer:
        return json.load(answer)["data"]["result"]


def watch(folder, minutes, options):
    """Run a network and Prometheus. Returns the steps of each node that Prometheus saw, and the alerts that fired."""
    words = ["--out", folder / "net", "--nodes", NODES, "--byzantine", 0, "--f", 1, "--steps", 10**7, *options]
    (port,) = free_ports(1)
    with running(sys.executable, "-m", "p2pnode", "testnet", *words):
        targets = admin_addresses([Home(folder / "net" / f"node{i}") for i in range(NODES)])
        scrapes = {"job_name": "p2pnode", "static_configs": [{"targets": targets}]}
        settings = {"global": {"scrape_interval": "15s"}, "rule_files": [str(RULES)], "scrape_configs": [scrapes]}
        file = folder / "prometheus.json"  # JSON is YAML
        file.write_text(json.dumps(settings))
        places = [f"--config.file={file}", f"--storage.tsdb.path={folder / 'series'}"]
        with running("prometheus", *places, f"--web.listen-address=127.0.0.1:{port}"):
            time.sleep(60 * minutes)
            over = f"[{round(minutes * 60)}s]"
            steps = [int(float(one["value"][1])) for one in ask(port, f"delta(p2pnode_step{over})")]
            fired = ask(port, f'count_over_time(ALERTS{{alertstate="firing"}}{over})')
            return steps, [one["metric"] for one in fired]


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak alerts", description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=60, help="how long (default: 60)")
    chosen, options = parser.parse_known_args()
    if chosen.minutes < MINUTES_MIN:
        parser.error(f"--minutes {chosen.minutes:g}: too short for Prometheus. Remedy: choose {MINUTES_MIN} or more")
    if shutil.which("prometheus") is None:
        raise SystemExit("no prometheus here. Remedy: apt-get install prometheus")
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        steps, fired = watch(Path(folder), chosen.minutes, options)
    if len(steps) != NODES or min(steps) == 0:
        raise SystemExit(f"Prometheus saw {len(steps)} of {NODES} nodes, and so many steps: {steps}")
    print(f"{min(steps)} steps of {NODES} nodes in {chosen.minutes:g} minutes; alerts: {fired or 'none'}")
    sys.exit(bool(fired))


if __name__ == "__main__":
    main()
