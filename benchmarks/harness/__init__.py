"""The networks of `p2pnode.testbed.harness` that only the benchmarks train: `trimmed`, and secure aggregation."""
