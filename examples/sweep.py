"""Start two testnets from a script, with and without a defence, and read their summaries.

Activate the environment that has the command `p2pnode`, and run:

    python examples/sweep.py
"""

import json
import subprocess

for recipe in ("trimmed", "dsgd"):
    command = f"p2pnode testnet --nodes 5 --steps 40 --recipe {recipe} --attack sign-flip --out runs/{recipe} --json"
    done = subprocess.run(command.split(), stdout=subprocess.PIPE, check=True)
    summary = json.loads(done.stdout)
    print(f"{recipe}: accuracy {summary['accuracy_min']:.2f}, {len(summary['honest'])} honest nodes")
