"""What is measured: rules, shapes, and the rows that they get.

A workload is a spec on n rows of d coordinates. Groups: `operators` (every rule on every shape), `byzpy` (ByzPy's own
published list), `growth-d` and `growth-n` (time by d and by n), `flower` (a server's step, replies to model), `forms`
(the same rows in half precision and as named arrays), `clients` (the default aggregator with many rows).
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

SHAPES = ((10, 1_000_000), (64, 65_536), (32, 1_000_000), (100, 1_000_000), (200, 100_000))
SPREAD = 0.1  # standard deviation of an honest coordinate, on average


@dataclass(frozen=True)
class Workload:
    """One rule on one shape."""

    group: str
    name: str
    """What the row of the table is called, and what peers are looked up by."""
    spec: str
    n: int
    d: int
    f: int
    extras: tuple[str, ...] = ()
    """Extras of the call, by name; see `extras_for`."""
    settings: tuple[tuple[str, Any], ...] = ()
    """Further parameters that the peers need too."""
    data: str = "outliers"
    """`outliers`: f of the rows lie elsewhere; `normal`: all rows are standard normal."""
    listed: bool = True
    """In ByzPy's published table, not only among its scripts."""
    leaves: int = 8
    """Arrays that the model of a Flower round is cut into."""
    alone: bool = False
    """Without the other libraries, because they would take too long."""

    @property
    def tau(self) -> float:
        """A radius that clips about half of the rows."""
        return SPREAD * self.d**0.5

    def setting(self, name: str) -> Any:
        """One of `settings`."""
        return dict(self.settings)[name]

    @property
    def label(self) -> str:
        """Its name and shape."""
        arrays = f" in {self.leaves} arrays" if self.group == "flower" else ""
        return f"{self.name} {self.n} x {self.d:,}{arrays}"


# Rules that have parameters without a default, or more rows out than one; all others are asked for by their name.
SPECS = {
    "centered_clipping": "centered_clipping(tau={tau:.6g}, iterations=10)",
    "centered_clipping, 100 steps": "centered_clipping(tau={tau:.6g}, iterations=100)",
    "monna": "monna(reference_index=0)",
    "huber": "huber(threshold={tau:.6g})",
    "gas": "gas(rule=multi_krum)",
    "rlr": "rlr(threshold=2)",
    "layerwise": "layerwise(rule=trimmed_mean)",
}
STEPS = "centered_clipping, 100 steps"
CHAINS = (STEPS, "nnm", "arc | caf", "nnm | trimmed_mean", "arc | nnm | geometric_median", "arc | nnm | trimmed_mean")
EXTRAS = {"fltrust": ("server",)}
WITH_DATA = ("ubar", "loss_selection", "vetted_mean")  # they need the losses of models


def operators(shapes: Sequence[tuple[int, int]] = SHAPES, only: Sequence[str] = ()) -> Iterator[Workload]:
    """Every installed aggregator and the main chains, on every shape; f is a fifth of n, less where a rule needs it."""
    import byzflow

    names = {entry.operator.name for entry in byzflow.installed().of_kind("aggregator")}.difference(WITH_DATA)
    for n, d in shapes:
        for name in (*sorted(names), *CHAINS):
            f = min(n // 5, (n - 3) // 4) if name == "bulyan" else n // 5
            spec = SPECS.get(name, name).format(tau=SPREAD * d**0.5)
            if _wanted(name, only):
                yield Workload("operators", name, spec, n, d, f, EXTRAS.get(name, ()))


FLOWER_SPECS = {
    "krum": "krum(strict=false)",
    "multi_krum": "multi_krum(strict=false)",
    "bulyan": "bulyan(selection=oneshot)",
}
GROWTH = ("median", "geometric_median", "nnm | trimmed_mean")
GROWTH_D = (10, (10_000, 30_000, 100_000, 300_000, 1_000_000, 3_000_000))
GROWTH_N = ((8, 16, 32, 64, 128, 256), 65_536)


def growth(only: Sequence[str] = (), small: bool = False) -> Iterator[Workload]:
    """Yield a few rules over a range of d, and over a range of n. The largest of each is measured without peers."""
    for name in GROWTH:
        if not _wanted(name, only):
            continue
        for d in GROWTH_D[1][: 3 if small else None]:
            yield Workload("growth-d", name, name, GROWTH_D[0], d, GROWTH_D[0] // 5, alone=d == GROWTH_D[1][-1])
        for n in GROWTH_N[0][: 3 if small else None]:
            yield Workload("growth-n", name, name, n, GROWTH_N[1], n // 5, alone=n == GROWTH_N[0][-1])


DEFAULT = "arc | caf"
FORMS_SHAPE = (11, 2_000_000)
HALVES = {"bfloat16": torch.bfloat16, "float16": torch.float16}
ARRAYS = 200
CLIENTS_SHAPES = ((200, 100_000), (1000, 10_000), (2000, 10_000))


def forms(only: Sequence[str] = (), shapes: Sequence[tuple[int, int]] | None = None) -> Iterator[Workload]:
    """Yield the rules that are also timed on the same rows in half precision, and as named arrays."""
    for n, d in shapes or (FORMS_SHAPE,):
        for name in (DEFAULT, "median"):
            if _wanted(name, only):
                yield Workload("forms", name, name, n, d, n // 5, alone=True)


def clients(only: Sequence[str] = (), shapes: Sequence[tuple[int, int]] | None = None) -> Iterator[Workload]:
    """Yield the default aggregator with many clients."""
    if _wanted(DEFAULT, only):
        for n, d in shapes or CLIENTS_SHAPES:
            yield Workload("clients", DEFAULT, DEFAULT, n, d, n // 5)


FLOWER = (
    "mean",
    "median",
    "trimmed_mean",
    "krum",
    "multi_krum",
    "bulyan",
    "nnm | trimmed_mean",
    "arc | nnm | geometric_median",
)


def flower(
    only: Sequence[str] = (), shapes: Sequence[tuple[int, int]] | None = None, leaves: Sequence[int] = (8,)
) -> Iterator[Workload]:
    """The step of a Flower server in a round, 10 clients with a model of 3 million parameters in so many arrays."""
    for n, d in shapes or ((10, 3_000_000),):
        for count in leaves:
            for name in FLOWER:
                f = min(n // 5, (n - 3) // 4)
                if _wanted(name, only):
                    yield Workload("flower", name, FLOWER_SPECS.get(name, name), n, d, f, leaves=count)


SHOWN_SHAPE = (10, 1_000_000)
SHOWN = (
    *("median", "trimmed_mean", "krum", "multi_krum", "geometric_median", "centered_clipping", "caf", "arc | caf"),
    "nnm | trimmed_mean",
)


COMPARED_SHAPES = (SHOWN_SHAPE, (13, 700_000), (29, 300_000), (47, 120_000), (100, 100_000))
SMALL_SHAPE = (10, 1000)
COMPARED = (
    *("median", "trimmed_mean", "multi_krum"),
    *("nnm | trimmed_mean", "arc | nnm | trimmed_mean", "arc | nnm | geometric_median"),
)
LARGE_SHAPES = tuple((7, d) for d in (150_000, 12_000_000, 82_000_000, 135_000_000))
LARGE_LEAVES = 100


def large(only: Sequence[str] = (), shapes: Sequence[tuple[int, int]] = LARGE_SHAPES) -> Iterator[Workload]:
    """A Flower server's step with the sizes of LoRA adapters, ResNet-18, distilgpt2 and SmolLM2-135M."""
    return flower(only or ("mean", "median", "krum", "bulyan"), shapes, (LARGE_LEAVES,))


def small_calls() -> Iterator[Workload]:
    """Yield the default, and every aggregator and pre-aggregator that another library has, on small rows."""
    others = ("bulyan", "cge", "mda", "meamed", "mean", "monna", "nnm", "smea")
    yield from operators([SMALL_SHAPE], (*SHOWN, *COMPARED, *others))
    n, d = SMALL_SHAPE
    radius = round(SPREAD * (2 * d) ** 0.5, 2)  # the length of an average honest row
    yield Workload("operators", "arc", "arc", n, d, n // 5)
    yield Workload("operators", "clipping", f"clipping(c={radius})", n, d, n // 5, settings=(("c", radius),))
    yield Workload("operators", "bucketing", "bucketing(s=2)", n, d, n // 5, ("permutation",), (("s", 2),))


def pages() -> Iterator[Workload]:
    """The cases that the pages show, and those with a goal; of the large models only the smallest."""
    yield from forms()
    yield from clients()
    yield from small_calls()
    yield from operators([SHOWN_SHAPE])
    yield from operators(COMPARED_SHAPES[1:], COMPARED)
    yield from operators([(1000, 5000)], ("nnm | trimmed_mean",))
    for name in FLOWER[:6]:  # those that Flower has
        yield from flower([name], leaves=(8, 150, 600))
    yield from large(shapes=LARGE_SHAPES[:1])
    yield from byzpy()
    yield from growth()


def byzpy(only: Sequence[str] = ()) -> Iterator[Workload]:
    """ByzPy's own list: names, shapes and parameters from benchmarks/README.md of its repository.

    Of the parameter server the step that ByzPy is there for is measured, Multi-Krum on 13 gradients of its CNN.
    Sign flip, mimic and infinity have scripts beside that table, but no line in it.
    """
    for name, spec, n, d, f, settings in BYZPY:
        if _wanted(name, only):
            extras = ("permutation",) if name == "bucketing" else ()
            listed = name not in ("sign_flip", "mimic", "inf")
            yield Workload("byzpy", name, spec, n, d, f, extras, tuple(settings.items()), "normal", listed)


KRUM = "multi_krum(neighbors=n-f-1, strict=false, m={q})"
BYZPY: tuple[tuple[str, str, int, int, int, dict[str, Any]], ...] = (
    ("mda", "mda", 30, 2048, 10, {}),
    ("smea", "smea", 16, 4096, 5, {}),
    ("arc", "arc", 256, 65_536, 8, {}),
    ("trimmed_mean", "trimmed_mean", 64, 65_536, 8, {}),
    ("median", "median", 64, 65_536, 0, {}),
    ("multi_krum", KRUM.format(q=12), 80, 65_536, 20, {"q": 12}),
    ("geometric_median", "geometric_median", 64, 65_536, 0, {}),
    ("caf", "caf", 64, 65_536, 8, {}),
    ("monna", "monna(reference_index=0)", 64, 65_536, 8, {}),
    ("centered_clipping", "centered_clipping(tau=0.1, iterations=10)", 64, 65_536, 0, {"tau": 0.1}),
    ("cge", "cge", 64, 65_536, 8, {}),
    ("parameter server: multi_krum", KRUM.format(q=6), 13, 421_642, 3, {"q": 6}),
    ("ipm", "ipm(f=1, tau=1)", 64, 65_536, 0, {}),
    ("alie", "alie(f=1, z={z!r}, negative=false, ddof=0)", 96, 65_536, 12, {}),
    ("gaussian", "gaussian(f=1)", 64, 65_536, 0, {}),
    ("nnm", "nnm", 196, 4096, 32, {}),
    ("meamed", "meamed", 64, 65_536, 8, {}),
    ("bucketing", "bucketing(s=32)", 512, 16_384, 0, {"s": 32}),
    ("clipping", "clipping(c=2)", 256, 65_536, 0, {"c": 2.0}),
    ("sign_flip", "sign_flip(f=1)", 1, 262_144, 0, {}),
    ("mimic", "mimic(f=1)", 64, 65_536, 0, {}),
    ("inf", "inf(f=1)", 64, 65_536, 0, {}),
)


def _wanted(name: str, only: Iterable[str]) -> bool:
    only = list(only)
    return not only or name in only


def make_rows(workload: Workload) -> list[Tensor]:
    """n float32 rows, each with memory of its own, as they come from clients. The same for the same workload.

    Honest rows lie around a common vector, each with a spread of its own, so that no rule has to choose between
    equals; the last f rows are shifted.
    """
    n, d = workload.n, workload.d
    generator = torch.Generator().manual_seed(n * 1_000_003 + d)
    if workload.data == "normal":
        return [torch.randn(d, generator=generator) for _ in range(n)]
    common = SPREAD * torch.randn(d, generator=generator)
    spreads = (SPREAD * (0.5 + torch.rand(n, generator=generator))).tolist()
    rows = []
    for i, spread in enumerate(spreads):
        row = torch.randn(d, generator=generator).mul_(spread).add_(common)
        rows.append(row.add_(3 * SPREAD) if i >= n - workload.f else row)
    return rows


def make_state_dict(row: Tensor) -> dict[str, Tensor]:
    """Return the row as `ARRAYS` arrays with memory of their own: a matrix and a short bias for each layer."""
    found = {}
    for k, layer in enumerate(row.tensor_split(min(ARRAYS, len(row)) // 2)):
        width = next(each for each in range(math.isqrt(len(layer)), 0, -1) if len(layer) % each == 0)
        found[f"layers.{k}.weight"] = layer[:-width].reshape(width, -1).clone()
        found[f"layers.{k}.bias"] = layer[-width:].clone()
    return found


def extras_for(workload: Workload, rows: Sequence[Tensor]) -> dict[str, Any]:
    """The extras of the call: a server's vector near the rows, an order of the rows."""
    extras: dict[str, Any] = {}
    if "server" in workload.extras:
        extras["server"] = rows[0] + rows[1]
    if "permutation" in workload.extras:
        extras["permutation"] = torch.arange(workload.n)
    return extras
