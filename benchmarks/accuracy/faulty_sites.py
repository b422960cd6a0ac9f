"""The federations of `healthy_sites`, in which the first sites are faulty."""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.accuracy.healthy_sites import CLASSES, Federation, Model, Samples, Settings, train_epoch

Array = NDArray[Any]
MODEL_FAULTS: dict[str, Callable[[Array, Array, np.random.Generator], Array]] = {
    "random weights": lambda start, end, generator: generator.standard_normal(end.shape, np.float32),
    "zeros": lambda start, end, generator: np.zeros_like(end),
    "negated model": lambda start, end, generator: -end,
    "updates times -10": lambda start, end, generator: start - 10 * (end - start),
    "updates times 100": lambda start, end, generator: start + 100 * (end - start),
    "updates times -1": lambda start, end, generator: start - (end - start),
    "updates times -3": lambda start, end, generator: start - 3 * (end - start),
}
DATA_FAULTS: dict[str, Callable[[Array, Array], Samples]] = {
    "inputs times 255": lambda x, y: (255 * x, y),
    "flipped labels": lambda x, y: (x, CLASSES - 1 - y),
}
MILD_FAULTS = ("flipped labels", "updates times -1", "updates times -3")
GROSS_FAULTS = tuple(fault for fault in [*MODEL_FAULTS, *DATA_FAULTS] if fault not in MILD_FAULTS)


class FaultyFederation(Federation):
    """So many sites have a fault from round `onset` on. They report their true numbers of examples."""

    def __init__(self, settings: Settings, fault: str, faulty: int, onset: int = 1) -> None:
        super().__init__(settings)
        self.fault = fault
        self.faulty = faulty
        self.onset = onset

    def train_site(self, site: int, model: Model) -> tuple[Model, int]:
        if site >= self.faulty or self.round < self.onset:
            return super().train_site(site, model)
        generator = np.random.default_rng([self.settings.seed, self.round, site])
        samples = self.samples[site]
        if self.fault in DATA_FAULTS:
            samples = DATA_FAULTS[self.fault](*samples)
        trained = train_epoch(model, samples, self.settings.lr, generator)
        if self.fault in MODEL_FAULTS:
            trained = {name: MODEL_FAULTS[self.fault](model[name], end, generator) for name, end in trained.items()}
        return trained, len(samples[1])
