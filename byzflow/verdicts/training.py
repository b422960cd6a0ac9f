"""Whether the training of a federation has diverged, has learned nothing, or has not ended."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median

from byzflow.common.metric_names import MAX_RECALLS, RECALL, hides_rare_classes, select_trimmed
from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES, SOLVER_CONVERGED, Round

MIN_TREND_ROUNDS = 10
MIN_TREND_LOSSES = 4  # finite ones, in those rounds
MIN_LOSS_DECLINE = 0.005
MIN_SHARE_OF_DECLINE = 0.05
MAX_LOSS_GROWTH = 3.0
# An error of 1,000 standard deviations. Targets that are not standardized stay far above it.
MIN_R2 = -1e6
# An untrained classifier has the logarithm of its number of classes, of which a test set may lack some.
MAX_UNTRAINED_LOSS = 10.0
MAX_SLOW_DECLINE = 0.05
MIN_GAIN_OVER_CHANCE = 0.02
# Above this AUC, a model that predicts one class has still learned. A small site often passes it by chance.
MIN_RANKING_AUC = 0.6
MIN_SITE_SAMPLES = 20
MIN_RANKING_SAMPLES = 100
# A site's skill is 0.5 for guessing. So much less, or so many standard errors less, is clearly worse.
MIN_SKILL_GAP = 0.1
MIN_SKILL_ERRORS = 3.0
PRIOR_SAMPLES = 5
# The error rates of healthy sites differ by about so much, beside chance.
ERROR_RATE_SLACK = 0.01
MAX_MISSED_RECALL = 0.05
# A constant prediction has 0.
MAX_SITE_R2 = -0.5


def select_kept_rounds(rounds: Sequence[Round], kept_round: int | None) -> Sequence[Round]:
    """Return the rounds up to the one that the model's file holds; all of them if that one has no results here."""
    for place, round in enumerate(rounds):
        has_results = round.metrics or round.sites
        if round.number == kept_round and has_results:
            return rounds[: place + 1]
    return rounds


def judge_training(rounds: Sequence[Round], has_suspects: bool, kept_round: int | None = None) -> dict[str, str]:
    """Return a sentence with the next step for each state of the training that holds; see `Verdict.training`.

    "constant" and "missed class" describe the model after `kept_round`, by default the last one.
    """
    states = _judge_model(rounds, has_suspects, kept_round)
    findings = next((round.basis["units"] for round in reversed(rounds) if "units" in round.basis), [])
    if findings:
        step = "check the unit and the cells of that column, and train again if they are wrong"
        states["units"] = f"By the column summaries, {'; '.join(findings)}. Next: {step}."
    return states


def _judge_model(rounds: Sequence[Round], has_suspects: bool, kept_round: int | None) -> dict[str, str]:
    """A run without metrics has no state, and "diverged" excludes all others."""
    rounds = [replace(round, metrics=select_trimmed(round.metrics, round.basis)) for round in rounds]
    evaluated = [round.metrics for round in rounds if round.metrics]
    if not evaluated:
        return {}
    kept_rounds = select_kept_rounds(rounds, kept_round)
    model_metrics = next((round.metrics for round in reversed(kept_rounds) if round.metrics), evaluated[-1])
    solver = rounds[-1].solver
    losses = [metrics.get("loss", math.nan) for metrics in evaluated]  # a node leaves out what is not finite
    remedy = _choose_remedy(losses, bool(solver), has_suspects)
    has_loss = any("loss" in metrics for metrics in evaluated)
    if (has_loss and _has_diverged(losses)) or describe_lost_model(evaluated[0], evaluated[-1]):
        start = f" from {losses[0]:.3g}" if losses[0] < losses[-1] or not math.isfinite(losses[-1]) else ""
        finding = f"The loss has diverged,{start} to {losses[-1]:.3g}"
        if len(kept_rounds) < len(rounds):
            finding += f", but the model's file has round {kept_round}"
        return {"diverged": f"{finding}. Next: {remedy}."}
    states = {}
    decline = 0.0
    decline_start = 0
    is_early = False
    if solver != SOLVER_CONVERGED:
        decline, decline_start = _measure_late_decline(rounds)
        is_early = len(rounds) < MIN_TREND_ROUNDS and losses[-1] <= losses[0]
    constant_evidence = _describe_constant_model(model_metrics)
    recalls = _select_recalls(model_metrics)
    if constant_evidence and not _serves_most_sites(kept_rounds):
        may_need_rounds = decline or is_early
        if may_need_rounds and not has_suspects:
            remedy = "raise federation.rounds"
        states["constant"] = f"The model is no better than a constant: {constant_evidence}. Next: {remedy}."
    elif missed := _describe_missed_classes(model_metrics, _get_last_sites(kept_rounds)):
        states["missed class"] = missed
    elif hides_rare_classes(model_metrics) and not decline and recalls:
        worst = min(recalls, key=recalls.__getitem__)
        finding = f'The model finds {recalls[worst]:.0%} of class "{worst}", which the accuracy hides.'
        states["missed class"] = f"{finding} Next: if it is rare, give it more weight by training.class_weights."
    if decline:
        finding = f"the loss fell by {decline:.1%} since round {decline_start}"
        states["improving"] = f"The model is still improving: {finding}. Next: raise federation.rounds."
    return states


def _describe_missed_classes(metrics: Mapping[str, float], sites: Mapping[str, Mapping[str, float]]) -> str:
    """Return the classes that the model finds nowhere, each with its sites, and the next step; or "".

    The overall metrics may lack a class of few sites, so those of the sites count too.
    """
    recalls = {site: _select_recalls(own) for site, own in sites.items()}
    all_recalls = [_select_recalls(metrics), *recalls.values()]
    findings = []
    for name in dict.fromkeys(name for own in all_recalls for name in own):
        if all(own.get(name, 0.0) < MAX_MISSED_RECALL for own in all_recalls):
            holders = [site for site, own in recalls.items() if name in own]
            is_minority = 2 * len(holders) < len(sites)  # other test sets may lack a rare class by chance
            where = join_names(holders, MAX_NAMES) if is_minority else f"{len(holders)} of {len(sites)} sites"
            findings.append(f'"{name}" (at {where})' if holders else f'"{name}"')
    if not findings:
        return ""
    step = "if it is rare, set training.class_weights; if few sites have it, check them, and trust them or set f = 0"
    return f"The model finds under {MAX_MISSED_RECALL:.0%} of class {join_names(findings, MAX_RECALLS)}. Next: {step}."


def _choose_remedy(losses: Sequence[float], has_solver: bool, has_suspects: bool) -> str:
    """Return the next step for a model that has diverged or has learned nothing."""
    if has_solver:  # it has no learning rate
        remedy = "check the columns and the labels"
    elif _is_falling_slowly(losses):
        remedy = "raise training.lr tenfold"
    else:
        remedy = "try a tenth of training.lr, and check the labels"
    if has_suspects:
        return f"check that f covers all attackers, or try another aggregator; else {remedy}"
    return remedy


def _has_diverged(losses: Sequence[float]) -> bool:
    if not math.isfinite(losses[-1]):
        return True
    return losses[0] > 0 and losses[-1] > MAX_LOSS_GROWTH * losses[0]


def describe_lost_model(first: Mapping[str, float], last: Mapping[str, float], has_large_weights: bool = False) -> str:
    """Return the evidence, in a run's first and last metrics, that its model has diverged and is of no use; or "".

    Overfitting and one outlier among the test data also raise the loss, so its growth counts only with large weights.
    """
    if "loss" not in first and "loss" not in last:
        return ""
    first_loss, loss = first.get("loss", math.nan), last.get("loss", math.nan)
    constant_evidence = _describe_constant_model(last)
    if not math.isfinite(loss):  # one invalid test sample causes that too, but from the start
        return f"its loss is {loss}" if constant_evidence or math.isfinite(first_loss) else ""
    classes = len(_select_recalls(last))
    if classes:
        is_far_from_guess = loss > max(MAX_UNTRAINED_LOSS, MAX_LOSS_GROWTH * math.log(classes))
    else:
        is_far_from_guess = last.get("r2", 0.0) < MIN_R2
    is_recovering = MAX_LOSS_GROWTH * loss < first_loss
    has_grown = has_large_weights and _has_diverged([first_loss, loss])
    if constant_evidence and (has_grown or (is_far_from_guess and not is_recovering)):
        return f"its loss is {loss:.3g}, and {constant_evidence}"
    return ""


def describe_badly_served(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the evidence for each site at which the last model is clearly worse than a constant.

    If that holds for most sites, the model is at fault, and no site is named.
    """
    sites = _get_last_sites(rounds)
    classes = len({name for metrics in sites.values() for name in _select_recalls(metrics)})
    error_rates = [1 - metrics["accuracy"] for metrics in sites.values() if 0 <= metrics.get("accuracy", -1) <= 1]
    usual_error_rate = median(error_rates or [0.0])
    evidence = {}
    for name, metrics in sites.items():
        if metrics.get("samples", 0) >= MIN_SITE_SAMPLES:
            text = _describe_worse_model(metrics, classes, usual_error_rate)
            if text:
                evidence[name] = f"the model is worse than a constant on its test data: {text}"
    return evidence if 2 * len(evidence) <= len(sites) else {}


def _get_last_sites(rounds: Sequence[Round]) -> Mapping[str, Mapping[str, float]]:
    return next((round.sites for round in reversed(rounds) if round.sites), {})


def _serves_most_sites(rounds: Sequence[Round]) -> bool:
    """Return whether the model beats a constant at most sites, so that poor overall metrics come from the others."""
    badly_served = describe_badly_served(rounds)
    others = [metrics for name, metrics in _get_last_sites(rounds).items() if name not in badly_served]
    served = [metrics for metrics in others if not _describe_constant_model(metrics)]
    if not badly_served:  # a site with other class shares also lowers the pooled AUC, but so does chance
        served = [metrics for metrics in served if metrics.get("samples", 0) >= MIN_RANKING_SAMPLES]
        served = [metrics for metrics in served if metrics.get("auc", 0.0) > MIN_RANKING_AUC]
    return 2 * len(served) > len(others)


def _describe_worse_model(metrics: Mapping[str, float], classes: int, usual_error_rate: float) -> str:
    """Return the evidence that the model is clearly worse than guessing among the `classes` of all sites, or "".

    The AUC and the balanced accuracy do not depend on a site's class shares, but need samples of both outcomes. With
    few of them, the skill is drawn to a prior. That is the accuracy if it mirrors the error rate of the usual site, as
    it does with swapped labels. Any other low accuracy may only show other class shares.
    """
    if metrics.get("r2", 1.0) < MAX_SITE_R2:
        return _describe_constant_model(metrics)
    accuracy = metrics.get("accuracy", math.nan)
    if classes < 2 or not 0 <= accuracy <= 1:
        return ""
    scores = {"accuracy": (accuracy, 1 / classes)}  # each with its value for guessing
    own_classes = len(_select_recalls(metrics))
    if own_classes > 1 and "balanced_accuracy" in metrics:
        scores["balanced accuracy"] = metrics["balanced_accuracy"], 1 / own_classes
    if "auc" in metrics:
        scores["AUC"] = metrics["auc"], 0.5
    by_accuracy, *by_class = (min(1.0, 0.5 * value / guess) for value, guess in scores.values())
    clearest = max(by_class, key=lambda skill: abs(skill - 0.5), default=0.5)
    samples = metrics["samples"]
    slack = MIN_SKILL_ERRORS * math.sqrt(usual_error_rate * (1 - usual_error_rate) / samples) + ERROR_RATE_SLACK
    is_mirrored = usual_error_rate / (classes - 1) - slack <= accuracy <= usual_error_rate + slack
    prior = by_accuracy if is_mirrored else max(by_accuracy, 0.5)
    rarer = samples * min(accuracy, 1 - accuracy)  # for a constant model, the samples of the rarer class
    skill = (rarer * clearest + PRIOR_SAMPLES * prior) / (rarer + PRIOR_SAMPLES)
    error = 1 / math.sqrt(12 * max(1.0, rarer * max(accuracy, 1 - accuracy)))  # of the AUC of a random ranking
    if not skill < 0.5 - min(MIN_SKILL_GAP, MIN_SKILL_ERRORS * error):
        return ""
    return ", ".join(f"{name} {value:.2f} (guessing: {guess:.2f})" for name, (value, guess) in scores.items())


def _is_falling_slowly(losses: Sequence[float]) -> bool:
    """Return whether the loss fell in each of its evaluations, but by less than MAX_SLOW_DECLINE in all."""
    is_falling = len(losses) > 2 and all(later < loss for loss, later in pairwise(losses))
    return is_falling and losses[-1] > (1 - MAX_SLOW_DECLINE) * losses[0]


def _measure_late_decline(rounds: Sequence[Round]) -> tuple[float, int]:
    """Return the share by which the loss fell in the last fifth of its values, and the evaluated round before them.

    The result is (0.0, 0) for too few rounds, or unless the last loss is clearly below all before that fifth.
    """
    evaluated = [round for round in rounds if math.isfinite(round.metrics.get("loss", math.nan))]
    if len(rounds) < MIN_TREND_ROUNDS or len(evaluated) < MIN_TREND_LOSSES:
        return 0.0, 0
    losses = [round.metrics["loss"] for round in evaluated]
    num_early = len(evaluated) * 4 // 5
    lowest_early = min(losses[:num_early])
    min_decline = max(MIN_LOSS_DECLINE * lowest_early, MIN_SHARE_OF_DECLINE * (losses[0] - losses[-1]))
    is_falling = lowest_early - losses[-1] > min_decline > 0 and lowest_early > 0
    if not is_falling:
        return 0.0, 0
    return 1 - losses[-1] / losses[num_early - 1], evaluated[num_early - 1].number


def _describe_constant_model(metrics: Mapping[str, float]) -> str:
    """Return the evidence that one fixed prediction does as well as the model, or ""."""
    if metrics.get("r2", 1.0) <= 0:
        return f"r2 is {metrics['r2']:.3g}, and the mean of the targets has 0"
    classes = len(_select_recalls(metrics))
    balanced = metrics.get("balanced_accuracy", 1.0)
    if classes < 2 or balanced > 1 / classes + MIN_GAIN_OVER_CHANCE:
        return ""
    if hides_rare_classes(metrics) and metrics.get("auc", 0.0) > MIN_RANKING_AUC:
        return ""  # it predicts the frequent class, but still ranks the samples well
    return f"its balanced accuracy is {balanced:.3g}, and one fixed class has {1 / classes:.3g}"


def _select_recalls(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name.removeprefix(RECALL): value for name, value in metrics.items() if name.startswith(RECALL)}
