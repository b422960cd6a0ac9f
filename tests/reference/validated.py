"""`validated_mean(readmission=0.5, memory=true, harm_tolerance=0.3)`: "auto" with validation data in version 0.7."""

import numpy as np

from tests.reference.screened import ScreenedMeanReference


class ValidatedMeanReference(ScreenedMeanReference):
    memory = (*ScreenedMeanReference.memory, "harm_score", "recent_harm", "is_harmful", "was_material", "waited")
    first_loss = None
    spread = 0.0

    def decide_exclusions(self, loss):
        self.loss = lambda weights: loss(weights @ self.terms)
        self.loss_before = self.loss(np.zeros(self.n))
        harms, allowance = self.score_harms(self.choose_rows_to_measure())

        min_score = np.maximum(np.where(self.is_harmful, 0, 0.3), np.sort(self.harm_score)[-1 - self.f])
        self.is_harmful = self.harm_score > min_score
        is_cleared = ~self.is_misshapen & (self.harm_score <= -0.3)
        is_opposed = (self.streak > 0) & ~self.is_harmful & ~is_cleared
        worst_first = sorted(range(self.n), key=lambda row: (not self.is_harmful[row], -harms[row]))
        dropped = [row for row in worst_first if self.is_harmful[row] or is_opposed[row]][: self.f]
        factors = self.choose_factors(self.damp_outliers() * self.mask_out_rows(dropped), worst_first, allowance)

        is_excluded = ~self.mask_out_rows(dropped) & (factors == 0)
        is_confirmed = self.is_strong & (self.is_misshapen | (self.harm_score >= 0))
        return factors, is_excluded, is_confirmed | (self.is_harmful & self.has_material_harm())

    def choose_rows_to_measure(self):
        """In a large round, the senders take turns, so that the loss is called at most 30 times."""
        priority = (1 + self.waited) * (1 + np.maximum(self.harm_score, 0) / 0.3)
        rows = sorted(np.flatnonzero(~self.is_trusted), key=lambda row: -priority[row])
        rows = rows[: np.clip(22 - self.f, 14, 18)]
        self.waited = (self.waited + 1) * self.mask_out_rows(rows)
        return rows

    def score_harms(self, rows):
        n, before = self.n, self.loss_before
        full = self.loss(self.compute_weights(np.ones(n)))
        without = np.array([self.compute_weights(self.mask_out_rows([row])) for row in rows])
        losses = np.array([self.loss(weights) for weights in without])
        harms = full - losses - 0.5 * max(before - full, 0) / (n - 1)

        self.first_loss = self.first_loss or before
        largest = max(self.first_loss, before)
        gap = max(losses.mean() - self.loss(without.mean(0)), 0) * (n - 1) ** 2
        self.spread = 0.8 * self.spread + 0.2 * min(gap / before, 3)
        self.recent_harm[rows] = 0.8 * self.recent_harm[rows] + 0.2 * (n * harms / largest).clip(-3, 3)
        self.was_material = (self.was_material > 0) | self.has_material_harm()
        allowances = 0.3 * (1 - before / largest) ** 3 * before / n * ~self.was_material[rows]

        scaled = np.where(self.is_trusted, -np.inf, self.harm_score)
        scaled[rows] = (harms - allowances) / max(np.median(abs(full - losses)), 1e-6 * full)
        self.harm_score[rows] = np.maximum(0.8 * self.harm_score[rows] + 0.2 * scaled[rows].clip(-3, 3), -0.3)
        self.was_material &= self.harm_score > 0
        return scaled, allowances.max()

    def has_material_harm(self):
        chance = self.spread**0.5
        unlearned = (5 * chance * self.loss_before - self.first_loss + self.loss_before) / max(
            self.first_loss, self.loss_before
        )
        return (self.harm_score > 1.3) & (self.recent_harm > 0.3 * max(chance, 0.15, unlearned))

    def choose_factors(self, usual, worst_first, allowance):
        """Return the usual factors, unless a plain mean without the most harmful updates is clearly better."""
        least = self.is_harmful.sum()
        counts = np.linspace(least, self.f, min(self.f - least + 1, 9)).round().astype(int)
        best = min(
            (self.mask_out_rows(worst_first[:count]) for count in counts),
            key=lambda kept: self.loss(self.compute_weights(kept)),
        )
        usual_loss = self.loss(self.compute_weights(usual))
        min_gain = 0.25 * abs(self.loss_before - usual_loss) + 0.002 * usual_loss + allowance
        return best if usual_loss - self.loss(self.compute_weights(best)) > min_gain else usual

    def mask_out_rows(self, rows):
        return ~np.isin(range(self.n), rows)
