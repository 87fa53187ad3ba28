"""The time, memory and disk that p2pnode adds at one site, beside the same work without it."""
