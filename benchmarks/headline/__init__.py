"""Both recipes and ByzFL on one task, each under the worst attack that a search finds."""
