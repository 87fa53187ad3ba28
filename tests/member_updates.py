"""Sites with unlike quadratic losses, whose updates fill a `MemberBook`."""

import numpy as np

from p2pnode.monitoring.members.account import AccountTerms, account_of
from p2pnode.monitoring.members.book import MemberBook


def book_of(change=lambda step, updates: None, n=5, steps=30, length=1000, seed=0, unlike=0.3):
    """`change` alters the updates of a step in place. The model follows their median."""
    random, book = np.random.default_rng(seed), MemberBook([f"node{i}" for i in range(n)], length, seed, steps)
    optima = random.normal(size=length) + unlike * random.normal(size=(n, length))
    model, rates = np.zeros(length), 0.2 * random.uniform(0.7, 1.4, (n, 1))
    for step in range(steps):
        updates = rates * (optima - model + 0.1 * random.normal(size=optima.shape))
        change(step, updates)
        if book.is_due(step):
            book.record_updates(range(n), updates[:, book.coordinates])
        model += np.median(updates, axis=0)
    return book


def scaled(factor, members=-1, since=0, until=10**9):
    def change(step, updates):
        updates[members] *= factor if since <= step < until else 1

    return change


def harm(level="lasting", best_step=10):
    return {"level": level, "figures": None, "best_step": best_step}


def account(book, lowered=(), harm=None, **terms):
    return account_of(book.state(), lowered, AccountTerms(**terms), harm)


def named(found):
    return {one["name"]: one["stands_out"] for one in found["members"] if one["stands_out"]}
