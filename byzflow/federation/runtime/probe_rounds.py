"""The results of the rounds in which the model "linear" is moved to measure its curvature."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from byzflow.federation.round_report import RoundReport
from byzflow.learning.linear.robust_fit import PROBE, SCALE, read_fit
from byzflow.learning.linear_solver import State


class ProbeRounds:
    """Gives these rounds the metrics of the fit. The moved models are no results of the run."""

    def __init__(self) -> None:
        self._at_origin: RoundReport | None = None  # the last round at the point from which a fit counts its offsets
        self._before_probes: RoundReport | None = None

    def state(self) -> dict[str, int]:
        reports = {"at_origin": self._at_origin, "before_probes": self._before_probes}
        return {name: report.round for name, report in reports.items() if report is not None}

    def load_state(self, state: Mapping[str, int], history: Sequence[RoundReport]) -> None:
        reports = {name: report for name, round in state.items() for report in history if report.round == round}
        self._at_origin = reports.get("at_origin")
        self._before_probes = reports.get("before_probes")

    def correct_report(self, report: RoundReport, solver_state: State) -> RoundReport:
        """Return the report of each round in turn. If the fit was not evaluated, a probe round has no metrics."""
        fit = read_fit(solver_state)
        if fit is None or not fit.position.any():
            self._at_origin = report
        if fit is None or fit.phase not in (SCALE, PROBE) or not fit.is_on_trial:
            self._before_probes = report
            return report
        source = self._before_probes if fit.result.any() else self._at_origin
        is_evaluated = bool(report.metrics or report.sites)
        if source is None or not is_evaluated:
            return replace(report, metrics={}, sites={}, from_sites=False)
        return replace(report, metrics=source.metrics, sites=source.sites, from_sites=source.from_sites)
