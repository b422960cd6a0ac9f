"""Small seeded trainings of a linear classifier, in which `RobustServer` and a reference get the same updates."""

from dataclasses import dataclass, replace

import numpy as np

import byzflow
from byzflow.aggregation.memory.exclusion import report_server_loss
from tests.reference.vetted import VettedMeanReference

CLASSES = 4
# The rule's names of its scores, and the reference's.
VETTED_SCORES = {name: name for name in ("harm_score", "harmful_rounds", "recent_rise", "recent_gain")}
VETTED_SCORES |= {"slowness_score": "slowness", "skipped_rounds": "waited"}


@dataclass(frozen=True)
class TrainingSetup:
    """The first f clients have the fault in the middle rounds. The last client is the trusted one."""

    fault: str = ""
    n: int = 7
    f: int = 2
    alpha: float = 1.0
    lr: float = 0.5
    rounds: int = 24
    features: int = 30
    batch_size: int = 16
    separation: float = 2.0
    dropout: float = 0.0
    has_sizes: bool = False
    has_trust: bool = False
    trusted_norm: float | None = None
    start: float = 0.0
    """With 1, the first model is the best one, as in fine-tuning."""
    has_other_objective: bool = False
    """Whether the validation data have all classes, while the clients have mostly one."""
    seed: int = 0
    keeps_majority: bool = True
    max_work: float = 1.0
    """The factor on the updates of the last two clients, as with more local steps."""


class LinearFederation:
    def __init__(self, training):
        self.training = training
        self.random = np.random.default_rng(training.seed)
        self.centres = (
            training.separation * self.random.normal(size=(CLASSES, training.features)) / training.features**0.5
        )
        self.shares = self.random.dirichlet([training.alpha] * CLASSES, training.n)
        self.validation = self.draw_samples(self.shares.mean(0), 100)
        if training.has_other_objective:
            self.shares = 0.1 * self.shares + 0.9 * np.eye(CLASSES)[0]
        self.model = training.start * np.append(self.centres.T, np.zeros(CLASSES))
        self.sizes = {client: 100 * 1.3**client for client in range(training.n)} if training.has_sizes else None
        self.trusted = [training.n - 1] if training.has_trust else []
        if training.trusted_norm:
            self.trusted = {training.n - 1: training.trusted_norm}
        self.push = self.random.choice([-1, 1], len(self.model))

    def draw_samples(self, shares, count):
        y = self.random.choice(CLASSES, count, p=shares)
        x = self.centres[y] + self.random.normal(size=(count, self.training.features))
        return np.column_stack([x, np.ones(count)]), y

    def predict_log_probabilities(self, model, x):
        logits = x @ model.reshape(-1, CLASSES)
        return logits - np.logaddexp.reduce(logits, 1, keepdims=True)

    def compute_loss(self, step):
        x, y = self.validation
        return float(-self.predict_log_probabilities(self.model + step, x)[range(len(y)), y].mean())

    def train_client(self, client, fault):
        x, y = self.draw_samples(self.shares[client], self.training.batch_size)
        if fault == "labels":
            y = CLASSES - 1 - y
        errors = np.eye(CLASSES)[y] - np.exp(self.predict_log_probabilities(self.model, x))
        update = self.training.lr * (x.T @ errors).ravel() / len(y)
        if self.sizes:
            update *= (self.sizes[client] / 200) ** 0.5
        if client >= self.training.n - 2:
            update *= self.training.max_work
        if fault == "sign":
            update *= -1
        elif fault == "scale":
            update *= self.random.uniform(1, 50)
        elif fault == "spike":
            update[client] += self.random.uniform(0.5, 2) * np.linalg.norm(update)
        elif fault == "covert":
            largest = np.argsort(-abs(self.centres.T.ravel()))[: len(update) // 4]
            update[largest] = -2 * update.std() * np.sign(self.centres.T.ravel()[largest])
        elif fault == "push":
            update += self.random.uniform(0.5, 3) * update.std() * self.push
        return np.split(update, [-CLASSES])

    def collect_updates(self, round):
        training = self.training
        faulty = range(training.f if training.rounds // 8 <= round < 0.75 * training.rounds else 0)
        updates = {k: self.train_client(k, training.fault if k in faulty else "") for k in range(training.n)}
        absent = np.flatnonzero(self.random.random(training.n) < training.dropout)
        min_replies = training.f + 2 if training.keeps_majority or not round else 1
        return updates | dict.fromkeys(absent[: training.n - min_replies].tolist())


@dataclass
class RampScenario:
    """Scripted rounds for thresholds that trainings rarely approach: one effect on the loss grows by a tenth a round.

    The loss depends on the first coordinate and on the norm. There, the faulty clients send a growing value, and the
    others `noise` with alternating signs. All other coordinates agree, so directions give no evidence.
    """

    slope: float
    curvature: float = 0.0
    noise: float = 0.0
    faulty: int = 1
    is_group: bool = False
    n: int = 7
    f: int = 2
    rounds: int = 20
    lr, model, sizes, trusted = 1.0, 0.0, None, ()

    def collect_updates(self, round):
        random = np.random.default_rng(round)
        updates = random.normal(1, 1, (self.n, 200))
        if self.is_group:
            updates[: self.faulty] = updates[0] + 0.1 * updates[: self.faulty]
        updates[:, 0] = self.noise * (-1) ** np.arange(self.n)
        updates[: self.faulty, 0] = 0.3 * 1.1**round
        updates[:, 0] += random.normal(0, 1e-3, self.n)
        return {client: [update] for client, update in enumerate(updates)}

    def compute_loss(self, step):
        return 1 + self.slope * step[0] + self.curvature * step[1:].var()


@dataclass
class NewDataScenario:
    """Scripted rounds in which the others have nearly converged, and the last clients have new data.

    The loss has the same gap to the best model in each round. The others close `usual_gain` of it, and each new site
    would close its own tenth. Its update grows from the usual norm to far beyond the limit of a restored term.
    """

    usual_gain: float = 0.0
    growth: float = 1.5
    floor: float = 0.0
    new_sites: int = 1
    lapse: int = -1
    """The round in which the updates of the new sites are useless."""
    absent: int = 0
    n: int = 7
    f: int = 3
    rounds: int = 16
    sizes: dict | None = None
    trusted: dict | tuple = ()
    lr, model = 1.0, 0.0

    def collect_updates(self, round):
        updates = np.random.default_rng(round).normal(0, 1e-4, (self.n, 200))
        updates[:, :100] += self.usual_gain
        for site in range(1, self.new_sites + 1):
            sign = -1 if round == self.lapse else 1
            updates[-site, -20 * site :][:20] += sign * 1e-3 * self.growth**round * 1.1**site
        replies = {client: np.split(update, [50]) for client, update in enumerate(updates)}
        return replies | dict.fromkeys(range(self.absent))

    def compute_loss(self, step):
        return self.floor + np.square(1 - step[:100]).mean() + np.square(0.02 - step[100:]).mean() / 4e-4


def assert_rounds_match_reference(spec, make_reference, training, validates):
    """Assert that each round has the reference's result, weights and exclusions."""
    federation = LinearFederation(training) if isinstance(training, TrainingSetup) else replace(training)
    loss = (lambda arrays: federation.compute_loss(np.concatenate(arrays))) if validates else None
    options = {"sizes": federation.sizes, "trusted_nodes": federation.trusted, "server_loss": loss}
    server = byzflow.RobustServer(spec, training.f, **options)
    reference = make_reference(training.f, federation.sizes, federation.trusted)
    for round in range(training.rounds):
        updates = federation.collect_updates(round)
        outcome = server.aggregate(updates, start=0)
        expected = reference.aggregate(updates, federation.compute_loss)
        exclusions = server._receiver.list_exclusions(expected.weights)
        assert {sender: entry.is_strong for sender, entry in exclusions.items()} == expected.excluded, round
        assert outcome.excluded.keys() & outcome.weights.keys() == expected.excluded.keys(), round
        assert list(outcome.weights) == list(expected.weights), round
        assert np.allclose(list(outcome.weights.values()), list(expected.weights.values()), 0, 1e-9), round
        assert np.allclose(np.concatenate(outcome.value), expected.step, 0, 1e-9 * training.lr), round
        report = report_server_loss(server._receiver.operator, server._receiver.state)
        assert bool(report.warning) == reference.doubts_loss, round
        assert_scores_match_reference(server._receiver.state, reference)
        federation.model = federation.model + expected.step
    return reference


def assert_scores_match_reference(state, reference):
    """A wrong score seldom changes a decision of a short training."""
    is_vetted = isinstance(reference, VettedMeanReference)
    for sender, memory in reference.senders.items():
        scores = {"score": state["sender_evidence"][sender][0]} if memory else {}
        if is_vetted:
            scores |= {name: state[key].get(sender) or 0 for key, name in VETTED_SCORES.items()}
            scores["passed_trials"] = state.get("passed_trials", {}).get(sender) or 0
        for name, score in scores.items():
            assert abs(float(score) - memory.get(name, 0)) < 1e-5, (name, sender)
    if is_vetted:
        assert np.isclose(state.get("recent_spread", 0), reference.spread, 1e-5, 1e-7)
        assert np.isclose(state.get("majority_rise", 0), np.sum(reference.median_rises), 0, 1e-7)
