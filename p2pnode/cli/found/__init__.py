"""Commands that found a network, change it, and begin its next experiment."""
