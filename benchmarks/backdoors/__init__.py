"""`scripts/bench backdoors`: how many triggered samples pass without an alarm, in sets that real nodes train."""
