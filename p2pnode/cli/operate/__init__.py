"""Commands that run, check and watch nodes and relays."""
