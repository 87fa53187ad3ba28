"""Attacks on rounds: on their updates, their ballots, and state transfer."""
