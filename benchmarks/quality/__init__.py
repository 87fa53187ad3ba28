"""How close a network comes to pooled training, and what gradient weighting costs."""
