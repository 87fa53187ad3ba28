"""What the built-in trainer needs for a user's own models, loaders, optimizers and metrics."""
