"""What a testnet adds for `--leave-one-out`: it follows the nodes through all runs, and counts the alarms."""
