"""Reports a run whose weights have exploded although they are finite, and keeps its last sound model."""
