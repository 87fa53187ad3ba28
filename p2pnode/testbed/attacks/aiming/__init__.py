"""The attack `aimed`, and the search that chooses its parameters by the final score."""
