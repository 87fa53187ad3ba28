"""Scores of the common model in `consensus`: the sites' claims, the best round, and verdicts on the exported model."""
