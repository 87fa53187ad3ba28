"""The default of `consensus` (`judged-huber-mean`), in float64 and with the specification's letters."""

import math
import re
from fractions import Fraction
from types import SimpleNamespace

import numpy as np
from numpy.linalg import norm

from tests.test_architecture import ROOT

ONE = 176  # The byte of the size 1.


def constants():
    page = (ROOT / "docs/specification/updates.md").read_text(encoding="utf-8").partition("\n## Constants")[2]
    rows = re.findall(r"^\| (`[A-Z_`, ]+`) \| ([\d./]+) \|", page, re.MULTILINE)
    values = {name: Fraction(value) for names, value in rows for name in re.findall(r"\w+", names)}
    return SimpleNamespace(**{name: int(v) if v.is_integer() else float(v) for name, v in values.items()})


K = constants()


def hi(k, v):
    return np.sort(v, axis=0)[-k]


def lo(k, v):
    return np.sort(v, axis=0)[k - 1]


def mid(v):
    return lo(len(v) // 2 + 1, v)


def cut(v, r):
    return np.divide(r, v, out=np.ones(np.shape(v)), where=v > r)


def unit(v):
    return v / v.sum()


def ratio(a, b):
    """a/b, or 0 where b is 0."""
    return np.divide(a, b, out=np.zeros(np.shape(a)), where=b != 0)


def matrix_shape(shape):
    return math.prod(shape[:1]), math.prod(shape[1:])


def layout(shapes):
    """For each tensor, the slices of its rows' bytes, of its columns' bytes, and of its weights."""
    byte = weight = 0
    for rows, columns in map(matrix_shape, shapes):
        end = byte + rows + (columns if columns > 1 else 0)
        yield slice(byte, byte + rows), slice(byte + rows, end), slice(weight, weight + rows * columns)
        byte, weight = end, weight + rows * columns


def per_weight(values, tensors):
    """For each weight of the tensors, its row's value times its column's. A single column has 1."""
    return np.concatenate([np.outer(values[r], values[c] if values[c].size else 1).ravel() for r, c, _ in tensors])


def sizes(b, tensors):
    """The sizes of the tensors' weights. A byte that states nothing counts as the size 1."""
    return per_weight(2 ** ((np.where(b > 0, b, ONE).astype(float) - ONE) / 8), tensors)


def stated_sizes(second_moments):
    """The bytes of a site: for each tensor its rows, and then its columns if there are several."""
    moments = [np.asarray(v, float).reshape(matrix_shape(np.shape(v))) for v in second_moments]
    tensors = list(layout(v.shape for v in moments))
    values = np.ones(tensors[-1][1].stop)
    for v, (rows, columns, _) in zip(moments, tensors, strict=True):
        values[rows] = np.sqrt(v.mean(axis=1))
        if v.shape[1] > 1 and v.any():
            values[columns] = np.sqrt(v.mean(axis=0) / v.mean())
    mean = per_weight(values, tensors).mean()
    if mean == 0:
        return np.zeros(len(values), np.uint8)
    for rows, _, _ in tensors:
        values[rows] /= mean
    with np.errstate(divide="ignore"):
        return np.clip(np.rint(ONE + 8 * np.log2(values)), 1, 255).astype(np.uint8)


def complete(b, tensors):
    return [tensor for tensor in tensors if b[tensor[0]].all()]


def rescaled(peer, own, tensors):
    """A peer's bytes at the site's own scale."""
    peer = peer.astype(int)
    mine, theirs = complete(own, tensors), complete(peer, tensors)
    both = complete(peer, mine)
    if both and mine != theirs:
        shift = round(8 * math.log2(sizes(own, both).sum() / sizes(peer, both).sum()))
        for rows, _, _ in theirs:
            peer[rows] = np.clip(peer[rows] + shift, 1, 255)
    return peer


def limited(peers, own, f):
    """The peers' bytes, clamped between lo(f+1) and hi(f+1) of all bytes above 0."""
    b = np.vstack([own, peers])
    if len(b) <= f:
        return np.broadcast_to(own, peers.shape)
    low, high = lo(f + 1, np.where(b > 0, b, 256)), hi(f + 1, b)
    return np.where(low <= high, np.clip(peers, low, high), own)


def weighed(update, me, stated, p, shapes, f):
    """A site's update after gradient weighting, by the bytes and the p of the round before."""
    update = np.array(update, float)
    members = sorted(stated.keys() & p.keys())
    if me not in members or len(members) == 1:
        return update
    members.remove(me)
    tensors = list(layout(shapes))
    peers = np.array([rescaled(stated[i], stated[me], tensors) for i in members])
    chosen = [tensor for tensor in complete(stated[me], tensors) if peers[:, tensor[0]].any()]
    if not chosen:
        return update

    own = sizes(stated[me], chosen)
    total, shares = p[me] * own, p[me]
    for i, b in zip(members, limited(peers, stated[me], f), strict=True):
        counts = stated[i] > 0  # A peer counts in the rows that it has stated, whatever its columns.
        for _, columns, _ in chosen:
            counts[columns] = True
        share = p[i] * per_weight(counts, chosen)
        total, shares = total + share * sizes(b, chosen), shares + share
    mean = total / shares
    c = max(1, own.sum() / mean.sum())

    at = np.concatenate([np.arange(weights.start, weights.stop) for _, _, weights in chosen])
    change = update[at] * own / (c * mean)
    update[at] = change * cut(norm(change), K.LONGEST * norm(update[at]))
    return update


def heaviest_share(weights, f):
    return np.sort(weights)[::-1][:f].sum() / weights.sum()


def plain_weights(samples, f):
    """p. The share of the f heaviest never falls as the cap grows, so bisection finds the cap."""
    cap, beyond = int(samples.min()), int(samples.max()) + 1
    while beyond - cap > 1:
        middle = (cap + beyond) // 2
        if heaviest_share(np.minimum(samples, middle), f) <= K.HEAVIEST_SHARE:
            cap = middle
        else:
            beyond = middle
    return unit(np.minimum(samples, cap))


def distances(x):
    return np.array([norm(x - update, axis=1) for update in x])


def central(x, f):
    """The weight 1 for the central update, and 0 for the others."""
    return np.eye(len(x))[np.argmin(hi(f + 1, distances(x)))]


def group_pull(lengths, pulls, f):
    """G(l)."""
    directions = ratio(pulls, norm(pulls, axis=1, keepdims=True))
    support = np.maximum(0, directions @ directions.T) * lengths
    np.fill_diagonal(support, 0)
    return lengths + np.sort(support, axis=1)[:, ::-1][:, : f - 1].sum(axis=1)


def huber_weights(pi, x, f):
    typical = lo(f + 1, lo(min(f + 2, len(x) - f), distances(x)))
    h = central(x, f)
    for _ in range(K.HUBER_STEPS):
        pulls = x - h @ x
        delta = norm(pulls, axis=1)
        if f == 1:
            h = unit(pi * cut(delta, hi(2, delta)))
        else:
            c = cut(delta, max(hi(2 * f + 1, delta), lo(f + 1, delta), typical / 2))
            gamma = group_pull(c * delta, pulls, f)
            h = unit(pi * c * cut(gamma, hi(f + 1, gamma)))
    return h


def sized_weights(h, pi, x, f):
    """w. The updates x are already multiplied by their scales."""
    rho = min(K.SIZES_ROOM, max(1, K.OUTWEIGHED * (len(x) - f) / f))
    w = central(x, f)
    for _ in range(K.HUBER_STEPS):
        pulls = x - w @ x
        lengths = h / pi * norm(pulls, axis=1)
        c = cut(lengths, rho * hi(f + 1, lengths))
        if f > 1:
            gamma = group_pull(c * lengths, pulls, f)
            c = c * cut(gamma, rho * hi(f + 1, gamma))
        e = (K.LEFT_MIN - h @ c) / (1 - h @ c) if h @ c < K.LEFT_MIN else 0
        w = unit(h * (c + (1 - c) * e))
    return w


def lowered(p, b, f):
    """π."""
    factor = 2 ** (-(b // 4) / 8)
    if (factor == 1).all():
        return p
    cap, beyond = (p * factor).min(), 1
    for _ in range(60):
        middle = (cap + beyond) / 2
        if heaviest_share(np.minimum(p * factor, middle), f) <= f / (2 * f + 1):
            cap = middle
        else:
            beyond = middle
    return unit(np.minimum(p * factor, cap))


class Growth:
    """The cap on growth."""

    def __init__(self):
        self.k = self.L = self.M = self.S = self.J = 0

    def capped(self, x, theta, f, last):
        lengths = norm(x, axis=1)
        length = lo(max(f + 1, len(x) - f - 1), lengths)
        if length == 0:
            return x
        size = math.sqrt(theta @ theta + K.SMALL_WEIGHTS * math.sqrt(len(theta)))
        spread = hi(f + 1, distances(x)).min()
        self.S *= size / self.J if self.J else 1
        self.J = size if K.JUMP * spread < length else 0
        if self.J:
            return x
        self.k += 1
        self.S += (size - self.S) / self.k
        cap = K.GROWTH_ROOM * max(self.M, length * min(1, self.S / size) ** 4)
        self.L += (min(length, cap) - self.L) / self.k
        self.M = max(self.M, self.L)
        return x * cut(lengths, max(cap, K.JUMP * length) if last else cap)[:, None]


class Judge:
    """The judge of member `me`, for a model whose matrices are so small that a fold leaves them as they are."""

    def __init__(self, me, n, shapes, f):
        self.me, self.f, self.shapes = me, f, [*map(matrix_shape, shapes)]
        assert all(rows <= K.ROWS and columns <= K.COLUMNS for rows, columns in self.shapes)
        self.t = self.c = self.G = self.R = self.A = self.last = 0
        self.ti, self.L, self.S = np.zeros((3, n))
        self.P = np.zeros((n, sum(map(math.prod, self.shapes))))
        self.C = [np.zeros((columns, columns)) for _, columns in self.shapes]
        self.axes = [(np.eye(columns), np.ones(columns)) for _, columns in self.shapes]
        self.factors = np.ones((4, n))

    def matrices(self, v):
        parts = np.split(v, np.cumsum([*map(math.prod, self.shapes)])[:-1], axis=-1)
        return [part.reshape(*v.shape[:-1], *shape) for part, shape in zip(parts, self.shapes, strict=True)]

    def products(self, a, b):
        """⟨Au, Bu⟩ for the axes of all matrices."""
        triples = zip(self.matrices(a), self.matrices(b), self.axes, strict=True)
        return np.concatenate([((one @ u) * (other @ u)).sum(axis=-2) for one, other, (u, _) in triples], axis=-1)

    def learn(self, own):
        self.c += 1
        for covariance, change in zip(self.C, self.matrices(own - self.last), strict=True):
            covariance += (change.T @ change / len(change) - covariance) / min(self.c, K.NOISE_ROUNDS)
        self.last = own
        if self.c <= K.RECENT_ROUNDS or self.c % (K.NOISE_ROUNDS // 2) == 0:
            mean = sum(rows * np.trace(one) for (rows, _), one in zip(self.shapes, self.C, strict=True)) / len(own)
            self.axes = [
                (u, lam / (lam + K.RIDGE * (lam.mean() + K.RIDGE * mean)) ** 2 if mean else np.ones(len(u)))
                for lam, u in map(np.linalg.eigh, self.C)
            ]

    def observe(self, members, x, w, pi, s):
        """In a round without sizes, s is None."""
        f, q, i = self.f, len(x), members
        x = x if s is None else x * np.sqrt(1 + s)
        g, k = w @ x, w / pi
        z = (x - g) * (k / k.max())[:, None]
        self.t += 1
        self.ti[i] += 1
        e = min(1, K.JUMP * mid(norm(z, axis=1)) / norm(g))
        self.G += (e * g - self.G) / self.t
        self.P[i] += (z - self.P[i]) / self.ti[i, None]
        self.R += (mid(norm(z, axis=1)) - self.R) / self.t
        if self.me in members:
            self.learn(e * x[members.index(self.me)])

        recent = np.minimum(self.ti[i], K.RECENT_ROUNDS)
        lengths = np.sqrt(self.products(z, z) @ np.concatenate([weights for _, weights in self.axes]))
        gamma = group_pull(lengths, z, f)
        self.L[i] += (np.minimum(gamma**2 / mid(gamma) ** 2, 2 ** (63 / 4)) - self.L[i]) / recent
        work, way = self.products(self.P[i], self.G), self.products(self.G, self.G)
        work *= np.sqrt(self.ti[i, None] / self.t)
        gains, whole, drift = (group_pull(norm(v, axis=1), self.P[i], f) for v in (work.clip(0), work, self.P[i]))
        r = hi(f + 1, norm(z, axis=1))
        if r * norm(g) > 0:
            self.S[i] += (group_pull(np.minimum(1, abs(z @ g) / (r * norm(g))), z, f) - self.S[i]) / recent
            self.A += (min(1, norm(g) / r) - self.A) / min(self.t, K.RECENT_ROUNDS)
        kappa = K.ROWS / len(g)
        by_chance = kappa**2 * mid(norm(self.P[i], axis=1)) * norm(self.G)
        self.factors[:, i] = [
            cut(np.sqrt(self.L[i]), K.JUDGE_ROOM),
            cut(gains, K.JUDGE_ROOM ** min(f, 2) * mid(whole) + K.LEAD * q * norm(way) + by_chance) ** 2,
            cut(self.S[i], K.JUDGE_ROOM * hi(f + 1, self.S[i]) + self.A + math.sqrt(kappa)) ** 2,
            cut(drift, np.maximum(K.JUDGE_ROOM * mid(drift), K.HEAD_START * self.R / self.ti[i])),
        ]


class Network:
    """The common state. The argument `momentum` is that of the sites; the attribute is the outer momentum m.

    The first n − f members are `judges`. `shortened` are the members whose latest update was capped.
    """

    def __init__(self, model, shapes, n, f, rounds, local_steps=10, momentum=0.9):
        self.model = np.array(model, float)
        self.momentum = np.zeros_like(self.model)
        self.tensors, self.f, self.rounds = list(layout(shapes)), f, rounds
        self.beta, self.eta = (0.95, 0.7) if local_steps >= 5 else (0, 1)
        self.reach = K.MOMENTUM_REACH * min(1, local_steps * (1 - momentum))
        self.p, self.growth, self.shortened = {}, Growth(), set()
        self.judges = [Judge(me, n, shapes, f) for me in range(n - f)]

    def advance(self, t, updates, stated, samples, opinions):
        members = sorted(updates)
        if len(members) < 2 * self.f + 1:
            self.p = {}
            return
        x = sent = np.array([updates[i] for i in members], float)
        p = plain_weights(np.array([samples[i] for i in members]), self.f)
        self.p = dict(zip(members, p, strict=True))
        if self.f:
            x = self.growth.capped(sent, self.model, self.f, t + 1 == self.rounds)
            self.shortened = {i for i, changed in zip(members, (x != sent).any(axis=1), strict=True) if changed}
            g = self.aggregate(members, x, p, stated, opinions)
            if self.rounds >= K.ROUNDS_MIN and (
                t < min(K.FIRST_ROUNDS, self.rounds // K.ROUNDS_MIN - 1) or t + 1 == self.rounds
            ):
                low, high = np.minimum(0, lo(self.f + 1, sent)), np.maximum(0, hi(self.f + 1, sent))
                g = np.clip(g, K.SUPPORT_ROOM * low, K.SUPPORT_ROOM * high)
        else:
            g = p @ x
        self.step(t, g, mid(norm(x, axis=1)))

    def aggregate(self, members, x, p, stated, opinions):
        b = np.array([stated[i] for i in members])
        medians = mid(np.where(b > 0, b, ONE))
        s = sizes(medians, self.tensors) if (medians != ONE).any() else None
        pi = lowered(p, mid(np.array([*opinions.values()], int))[members], self.f)
        w = huber_weights(pi, x, self.f)
        if s is not None:
            w = sized_weights(w, pi, x * s, self.f)
        for judge in self.judges:
            judge.observe(members, x, w, pi, s)
        return w @ x

    def step(self, t, g, u):
        theta, m = self.model, self.momentum
        jump = 0 < K.JUMP * norm(m) < u and norm(g) > max(K.JUMP * norm(m), u / 2)
        if self.beta == 0 or t in (0, self.rounds - 1) or jump:  # With β = 0, the default η is 1.
            self.model, self.momentum = theta + g, np.zeros_like(m)
            return
        m = self.beta * cut(norm(m), self.reach * u) * m + g
        last = K.JUDGED_LAST_RATE if self.f else K.LAST_RATE
        rate = self.eta * (last + (1 - last) * min(1, 2 * (self.rounds - t) / self.rounds))
        e = rate * (g + self.beta * m) - g
        longest = max(norm(g), u * max(1, self.eta / K.USUAL_RATE))
        sigma = 1
        if norm(g + e) > longest:  # The larger root of ‖g + σ·e‖ = longest.
            sigma = (math.sqrt((g @ e) ** 2 + (e @ e) * (longest**2 - norm(g) ** 2)) - g @ e) / (e @ e)
        pruned, frozen = abs(theta + g) <= K.ZEROED * abs(theta), g == 0
        self.model = np.select([pruned, frozen], [0, theta], theta + g + sigma * e)
        self.momentum = np.where(pruned | frozen, 0, m)
