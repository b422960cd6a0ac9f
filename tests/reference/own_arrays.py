"""The clipping of one known personal family in plain NumPy, without sizes or trust."""

import numpy as np
from numpy.linalg import norm


class FamilyReference:
    def __init__(self, f):
        self.f = f
        self.claims = {}  # the number of each, by sender and array
        self.records = {}

    def top(self, values):
        return sorted(values)[-1 - self.f]

    def record(self, name, values):
        self.records[name] = max(self.records.get(name, 0), self.top(values))
        return self.records[name]

    def find_usual_limits(self, rows):
        scales = np.ones(len(rows))
        for order in 1, 2:
            norms = norm(rows, order, axis=1)
            scales = np.minimum(scales, [min(1, 1.5 * self.top(norms) / z) if z else 1 for z in norms])
        return scales, 1.5 * self.top(scales * abs(rows).max(1))

    def count_claimants(self, array):
        return sum(array in claims for claims in self.claims.values())

    def add_claims(self, senders, u):
        is_rare = np.array([self.find_usual_limits(rows)[0] < 0.1 for rows in u])
        usual = max(self.records.get(2, 0), self.top(norm(u * is_rare[..., None], axis=(0, 2))))
        is_changed = is_rare | (norm(u, axis=2) > 0.1 * usual)
        is_free = [not self.count_claimants(array) for array in range(len(u))]
        for row, sender in enumerate(senders):
            is_new = sender not in self.claims
            claims = self.claims.setdefault(sender, {})
            last = max(claims.values(), default=0)
            for array in np.flatnonzero(is_changed[:, row]):
                claims.setdefault(array, 1 if is_new or (not last and is_free[array]) else max(last, 1) + 1)

    def list_owned(self, senders):
        last = max(self.record("last", [max(self.claims[sender].values(), default=0) for sender in senders]), 1)
        owned = [{array for array, number in self.claims[sender].items() if number <= last} for sender in senders]
        quota = 1.5 * self.record("count", map(len, owned))
        held = self.records.setdefault("held", set())
        held.update(*(arrays for arrays in owned if len(arrays) <= quota))
        reserved = {array for array in held if self.count_claimants(array) > 1}
        return [arrays if len(arrays) <= quota else arrays - reserved for arrays in owned]

    def clip(self, senders, u):
        """Return the clipped changes of the members. Both are (members, n, d)."""
        self.add_claims(senders, u)
        owned = self.list_owned(senders)
        is_owner = np.array([[array in arrays for arrays in owned] for array in range(len(u))]) & u.any(2)
        joint = np.hstack(list(u * is_owner[..., None]))
        is_shared = np.array([self.count_claimants(array) > 1 for array in range(len(u))]) @ is_owner

        def find_limits(order, norms):
            return 1.5 * np.where(is_shared, self.top(norms), self.record(order, norms))

        own_scales = np.ones(len(senders))
        for order in 1, 2:
            norms = norm(joint, order, axis=1)
            own_scales = np.minimum(
                own_scales, np.where(norms, find_limits(order, norms), 1) / np.where(norms, norms, 1)
            )
        own_limits = find_limits(np.inf, own_scales * abs(joint).max(1))

        clipped = []
        for rows, owners in zip(u, is_owner, strict=True):
            scales, limit = self.find_usual_limits(rows)
            limits = np.full(len(rows), limit)
            if owners.sum() <= self.f:
                other_scales, other_limit = self.find_usual_limits(rows * ~owners[:, None])
                scales = np.where(owners, np.maximum(scales, own_scales), other_scales)
                limits = np.where(owners, np.maximum(limit, own_limits), other_limit)
            clipped.append((scales[:, None] * rows).clip(-limits[:, None], limits[:, None]))
        return np.array(clipped)
