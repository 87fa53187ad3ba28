"""The default of `consensus` (`judged-huber-mean`), in float64 and with the specification's letters."""

import math

import numpy as np
from numpy.linalg import norm

ONE = 176  # The byte of the size 1.
LONGEST, HEAVIEST_MAX, RAISE = 1.5, 0.4, 1.05
HEAVIEST_SHARE = 1 / 3
HUBER_STEPS, LEFT_MIN, OUTWEIGHED = 12, 0.25, 0.75
HEADING_ROOM, HEADING_LENGTH_MIN, SIZES_ROOM = 2, 1000, 1.5
SWAY_DECAY, SETBACK_DECAY, WINNING_DECAY = 0.8, 0.95, 0.8
OWN_SWAY, OWN_WINNING, SHARED_SWAY, SHARED_SETBACK, SHARED_WINNING = 0.7, 0.15, 0.03, 0.07, 0.07
CHANCE, STANDING_MIN, RECOVERY, WORK_FALL = 2, 0.002, 1.05, 0.8
WINDOWS, WINDOW_MIN, LEAD, SIZED_LEAD, LEAD_MAX = 4, 5, 0.3, 0.4, 0.6
SPREAD_ROOM, OPINION_STEP, MARGIN, REST, FLAT_LENGTH_MIN, REST_MARGIN = 0.5, 1 / 32, 0.4, 0.06, 1000, 4
GROWTH_ROOM, SMALL_WEIGHTS = 1.5, 2
ROUNDS_MIN, ROOM = 10, 2
JUMP, MOMENTUM_REACH, LAST_RATE, USUAL_RATE, ZEROED = 3, 0.8, 0.3, 0.7, 1 / 64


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
    update[at] = change * cut(norm(change), LONGEST * norm(update[at]))
    return update


def heaviest_share(weights, f):
    return np.sort(weights)[::-1][:f].sum() / weights.sum()


def plain_weights(samples, f):
    """p. The share of the f heaviest never falls as the cap grows, so bisection finds the cap."""
    cap, beyond = int(samples.min()), int(samples.max()) + 1
    while beyond - cap > 1:
        middle = (cap + beyond) // 2
        if heaviest_share(np.minimum(samples, middle), f) <= HEAVIEST_SHARE:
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


def huber_weights(pi, factor, x, f):
    """H(π, F)."""
    typical = lo(f + 1, lo(min(f + 2, len(x) - f), distances(x)))
    w = central(x, f)
    for _ in range(HUBER_STEPS):
        pulls = x - w @ x
        delta = norm(pulls, axis=1)
        if f == 1:
            w = unit(pi * factor * cut(delta, hi(2, factor * delta)))
        else:
            c = cut(delta, max(hi(2 * f + 1, factor * delta), lo(f + 1, factor * delta), typical / 2))
            gamma = group_pull(c * delta, pulls, f)
            w = unit(pi * factor * c * cut(gamma, hi(f + 1, factor * gamma)))
    return w


def lower(h, c):
    left = h @ c
    e = (LEFT_MIN - left) / (1 - left) if left < LEFT_MIN else 0
    return unit(h * (c + (1 - c) * e))


def robust_weights(pi, factor, x, f, norms):
    """W(π, F). Each further norm is a pair of its scales and its room."""
    h = huber_weights(pi, factor, x, f)
    smallest = np.ones(len(x))
    for s, room in norms:
        rho = min(room, max(1, OUTWEIGHED * (len(x) - f) / f))
        w = central(x * s, f)
        for _ in range(HUBER_STEPS):
            pulls = (x - w @ x) * s
            lengths = h / (pi * factor) * norm(pulls, axis=1)
            c = cut(lengths, rho * hi(f + 1, factor * lengths))
            if f > 1:
                gamma = group_pull(c * lengths, pulls, f)
                c = c * cut(gamma, rho * hi(f + 1, factor * gamma))
            w = lower(h, c)
        smallest = np.minimum(smallest, c)
    return lower(h, smallest) if norms else h


def too_heavy(v, factor, f):
    return factor.min() < 1 and heaviest_share(v, f) > max(HEAVIEST_MAX, f / (2 * f + 1))


def factors(standing, f):
    """F."""
    factor = np.minimum(1, standing / lo(f + 1, standing))
    while too_heavy(factor, factor, f):
        factor = np.minimum(1, np.maximum(factor, RAISE * factor.min()))
    return factor


def entries(x, w, factor, mu, s, f):
    """A row of sway, setback, winning and length for each member. Without the norm of the sizes, s is None."""
    sway = setback = winning = length = np.zeros(len(x))
    a = w @ x
    y = x - a
    r = hi(f + 1, norm(y, axis=1))
    if r > 0 and a.any():
        z = y * cut(norm(y, axis=1, keepdims=True), r) / r
        nu = mu - a * (mu @ a) / (a @ a)
        sway = abs(z @ a) / norm(a)
        if nu.any():
            setback = np.minimum(-z @ mu / norm(mu), -z @ nu / norm(nu))
        length = np.full(len(x), min(norm(a) / r, 2))
    if s is not None:
        k = w / factor / max(w / factor)
        lengths = k * norm(y * s, axis=1)
        lead = k * ((y * s) @ (mu * s)) - max(0, (a * s) @ (mu * s))
        winning = np.clip(ratio(lead, np.maximum(lengths, mid(lengths)) * norm(mu * s)), -1, 1)
    return np.column_stack([sway, setback, winning, length])


def excess(account, own, shared, f, d):
    room = hi(f + 1, account) - lo(f, account) + own + CHANCE / math.sqrt(d)
    b = np.maximum(0, account - hi(f + 1, account) - room)
    if b.sum() <= shared:
        return np.ones(len(b))
    return 1 + b / b.max() * (b.sum() - shared) / (room + shared)


class Growth:
    """The cap on growth."""

    def __init__(self):
        self.k = self.L = self.M = self.S = self.J = 0

    def capped(self, x, theta, f, last):
        lengths = norm(x, axis=1)
        length = hi(f + 1, lengths)
        if length == 0:
            return x
        size = math.sqrt(theta @ theta + SMALL_WEIGHTS * math.sqrt(len(theta)))
        spread = hi(f + 1, distances(x)).min()
        self.S *= size / self.J if self.J else 1
        self.J = size if JUMP * spread < length else 0
        if self.J:
            return x
        self.k += 1
        self.S += (size - self.S) / self.k
        cap = GROWTH_ROOM * max(self.M, length * min(1, self.S / size) ** 4)
        self.L += (min(length, cap) - self.L) / self.k
        self.M = max(self.M, self.L)
        return x if last else x * cut(lengths, cap)[:, None]


class Judge:
    """The account of work, with whole vectors in place of sketches."""

    def __init__(self, n, d, f):
        self.f, self.c = f, 0
        self.R, self.G = np.zeros(WINDOWS), np.zeros((WINDOWS, d))
        self.P, self.A = np.zeros((WINDOWS, n, d)), np.zeros((WINDOWS, n))
        self.excesses = np.zeros((n, WINDOWS))

    def observe(self, members, x, w, p, lowered, size):
        """Without the norm of the sizes, `size` is None."""
        f, (q, d), g = self.f, x.shape, w @ x
        s, lead = (1, LEAD) if size is None else (np.sqrt(1 + size), SIZED_LEAD)
        k, o = w / lowered, (q - 1) * p / (1 - p)
        z = np.zeros_like(self.P[0])
        z[members] = s * (x - g) * (k / k.max() * o / (q - f))[:, None]
        lead = np.minimum(LEAD_MAX, np.maximum(1, o) * lead)
        self.c += 1
        b = min(WINDOW_MIN, self.c)
        for j in range(WINDOWS):
            span = b * (self.c / b) ** (j / (WINDOWS - 1))
            self.R[j] += (hi(f + 1, norm(z, axis=1)) - self.R[j]) / span
            self.G[j] += (s * g - self.G[j]) / span
            self.P[j] += (z - self.P[j]) / span
            radius, way, pulls = self.R[j], self.G[j], self.P[j]
            if j == 0:
                chance = REST_MARGIN / math.sqrt(d) if norm(way) < REST * radius or d < FLAT_LENGTH_MIN else 0
            self.A[j] += (np.clip(ratio(pulls @ way, norm(way) * radius), -128, 128) - self.A[j]) / (1 + span / 2)
            work = self.A[j, members]
            usual = max(0, hi(f + 1, work))
            e = np.maximum(0, work - usual)
            limit = usual + SPREAD_ROOM * (f - 1) * (hi(f + 1, work) - lo(f + 1, work))
            margin = max(MARGIN / span, chance) * hi(f + 1, norm(pulls[members], axis=1))
            limit = limit + ratio(lead * norm(way) + margin, radius)
            self.excesses[members, j] = ratio(np.minimum(work, usual) + ratio(e * e.sum(), e.max()), limit)

    def opinions(self):
        steps = np.rint((self.excesses.max(axis=1) - 1) / OPINION_STEP)
        return (np.clip(steps, 0, 255) * (self.c >= WINDOW_MIN)).astype(np.uint8)


class Network:
    """The common state. The argument `momentum` is that of the sites; the attribute is the outer momentum m.

    One judge serves all honest members. `shortened` are the members whose latest update was capped.
    """

    def __init__(self, model, shapes, n, f, rounds, local_steps=10, momentum=0.9):
        self.model = np.array(model, float)
        self.momentum = np.zeros_like(self.model)
        self.tensors, self.f, self.rounds = list(layout(shapes)), f, rounds
        self.beta, self.eta = (0.95, 0.7) if local_steps >= 5 else (0, 1)
        self.reach = MOMENTUM_REACH * min(1, local_steps * (1 - momentum))
        self.standing, self.accounts, self.p = {}, {}, {}
        self.growth, self.judge, self.shortened = Growth(), Judge(n, len(self.model), f), set()

    def advance(self, t, updates, stated, samples, opinions):
        members = sorted(updates)
        for i in members:
            self.standing.setdefault(i, 1.0)
            self.accounts.setdefault(i, np.zeros(4))
        if len(members) < 2 * self.f + 1:
            self.p = {}
            return
        x = sent = np.array([updates[i] for i in members], float)
        p = plain_weights(np.array([samples[i] for i in members]), self.f)
        self.p = dict(zip(members, p, strict=True))
        if self.f:
            x = self.growth.capped(sent, self.model, self.f, t + 1 == self.rounds)
            self.shortened = {i for i, changed in zip(members, (x != sent).any(axis=1), strict=True) if changed}
            g = self.aggregate(t, members, x, p, stated, opinions)
            if t + 1 == self.rounds >= ROUNDS_MIN:
                g = np.clip(g, ROOM * np.minimum(0, lo(self.f + 1, sent)), ROOM * np.maximum(0, hi(self.f + 1, sent)))
        else:
            g = p @ x
        self.step(t, g, mid(norm(x, axis=1)))

    def aggregate(self, t, members, x, p, stated, opinions):
        f, (q, d) = self.f, x.shape
        mu = np.zeros(d) if t in (0, self.rounds - 1) else self.momentum
        b = np.array([stated[i] for i in members])
        medians = mid(np.where(b > 0, b, ONE))
        norms, s, factor = [], None, np.ones(q)
        if d >= HEADING_LENGTH_MIN:
            norms.append((huber_weights(p, 1, x, f) @ x + mu, HEADING_ROOM))
        if (medians != ONE).any():
            s = sizes(medians, self.tensors)
            norms.append((s, SIZES_ROOM))
        if q > 2 * f + 1:
            alike = np.full(q, 1 / q)
            factor = factors(self.standings(members), f)
            w = robust_weights(alike, factor, x, f, norms)
            verdict = 1 + OPINION_STEP * hi(f + 1, np.array([*opinions.values()], float))
            self.remember(members, entries(x, w, factor, mu, s, f), verdict[members])
            factor = factors(self.standings(members), f)
        even = p
        while too_heavy(even * factor, factor, f) and even.max() > even.min():
            even = np.minimum(even, max(even.max() / RAISE, even.min()))
        w = robust_weights(even, factor, x, f, norms)
        self.judge.observe(members, x, w, p, even * factor, s)
        return w @ x

    def standings(self, members):
        return np.array([self.standing[i] for i in members])

    def remember(self, members, new, verdict):
        decay = np.array([SWAY_DECAY, SETBACK_DECAY, WINNING_DECAY, SWAY_DECAY])
        accounts = decay * np.array([self.accounts[i] for i in members]) + (1 - decay) * new
        sway, setback, winning, length = accounts.T
        winning[:] = np.maximum(0, winning)
        limits = [
            (sway, OWN_SWAY * length.max(), SHARED_SWAY),
            (setback, 0, SHARED_SETBACK),
            (winning, OWN_WINNING, SHARED_WINNING),
        ]
        largest = np.max([excess(*limit, self.f, len(self.model)) for limit in limits], axis=0)
        old = self.standings(members)
        bounds = [RECOVERY * old, 1 / largest**4, np.maximum(WORK_FALL * old, 1 / verdict**4)]
        standing = np.maximum(STANDING_MIN, np.min(bounds, axis=0))
        self.accounts.update(zip(members, accounts, strict=True))
        self.standing.update(zip(members, standing, strict=True))

    def step(self, t, g, u):
        theta, m = self.model, self.momentum
        jump = 0 < JUMP * norm(m) < u and norm(g) > max(JUMP * norm(m), u / 2)
        if self.beta == 0 or t in (0, self.rounds - 1) or jump:  # With β = 0, the default η is 1.
            self.model, self.momentum = theta + g, np.zeros_like(m)
            return
        m = self.beta * cut(norm(m), self.reach * u) * m + g
        rate = self.eta * (LAST_RATE + (1 - LAST_RATE) * min(1, 2 * (self.rounds - t) / self.rounds))
        e = rate * (g + self.beta * m) - g
        longest = max(norm(g), u * max(1, self.eta / USUAL_RATE))
        sigma = 1
        if norm(g + e) > longest:  # The larger root of ‖g + σ·e‖ = longest.
            sigma = (math.sqrt((g @ e) ** 2 + (e @ e) * (longest**2 - norm(g) ** 2)) - g @ e) / (e @ e)
        pruned, frozen = abs(theta + g) <= ZEROED * abs(theta), g == 0
        self.model = np.select([pruned, frozen], [0, theta], theta + g + sigma * e)
        self.momentum = np.where(pruned | frozen, 0, m)
