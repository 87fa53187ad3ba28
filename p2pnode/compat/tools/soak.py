"""`python -m p2pnode.soak`, which is `scripts/soak`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("p2pnode.testbed.testnet.soak", run_name="__main__")
