"""This package detects links between nodes that are dead, stalled or missing."""
