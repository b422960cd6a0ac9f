"""ByzPy's aggregators, pre-aggregators and attacks, made of byzflow's operators.

Constructors take the original's arguments. Arguments that only control the original's own loops have no effect.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from statistics import NormalDist
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from byzflow.errors import SpecError
from byzflow.operators import Operator
from byzflow.registry.spec import parse
from byzflow_compat.byzpy.custom import Aggregator, Attack, PreAggregator

SEED_RANGE = 2**31


def compute_flat_gradient(model: nn.Module, loss: Callable[[Tensor, Tensor], Tensor], x: Tensor, y: Tensor) -> Tensor:
    """Return the flat gradient of loss(model(x), y) for all parameters. Their `grad` does not change."""
    with torch.enable_grad():
        grads = torch.autograd.grad(loss(model(x), y), list(model.parameters()), materialize_grads=True)
    return torch.cat([grad.flatten() for grad in grads])


def _make_constructor(format_spec: Callable[..., str], preset: str | None = None) -> Callable[..., Operator]:
    """Return a constructor. `format_spec` turns the original's arguments into byzflow's operator string."""

    def construct(*args: Any, chunk_size: int = 0, feature_chunk_size: int = 0, **kwargs: Any) -> Operator:
        return parse(format_spec(*args, **kwargs), preset=preset)

    return construct


CoordinateWiseMedian = _make_constructor(lambda: "median")
CoordinateWiseTrimmedMean = _make_constructor(lambda f: f"trimmed_mean(f={f})")
MeanOfMedians = _make_constructor(lambda f: f"meamed(f={f})")
Krum = _make_constructor(lambda f: f"krum(f={f})", "byzpy")
MultiKrum = _make_constructor(lambda f, q: f"multi_krum(f={f}, m={q})", "byzpy")
GeometricMedian = _make_constructor(lambda tol=0, max_iter=256, eps=0, init="": f"geometric_median(steps={max_iter})")
MinimumDiameterAveraging = _make_constructor(lambda f: f"mda(f={f})")
MoNNA = _make_constructor(lambda f, reference_index=0: f"monna(f={f}, reference_index={reference_index})")
SMEA = _make_constructor(lambda f: f"smea(f={f})")
ComparativeGradientElimination = _make_constructor(lambda f: f"cge(f={f})")
CAF = _make_constructor(lambda f, power_iters=0: f"caf(f={f})")

Clipping = _make_constructor(lambda threshold=2.0: f"clipping(c={threshold})")
ARC = _make_constructor(lambda f=0: f"arc(f={f})")
NearestNeighborMixing = _make_constructor(lambda f: f"nnm(f={f})")

EmpireAttack = _make_constructor(lambda scale=-1.0: f"ipm(f=1, tau={-scale})")
SignFlipAttack = _make_constructor(
    lambda scale=-1.0: (
        f"sign_flip(f=1, scale={-scale}, knowledge=own)" if scale < 0 else f"ipm(f=1, tau={-scale}, knowledge=own)"
    )
)
InfAttack = _make_constructor(lambda: "inf(f=1)")
MimicAttack = _make_constructor(lambda epsilon=0: f"mimic(f=1, index={epsilon})")


def _format_alie_spec(f: int, N: int | None = None) -> str:
    if N is None:
        return f"alie(f={max(1, f)})"
    share = (N - max(1, N // 2 + 1 - max(1, f))) / N
    return f"alie(f={max(1, f)}, z={NormalDist().inv_cdf(min(max(share, 1e-12), 1 - 1e-12))})"


LittleAttack = _make_constructor(_format_alie_spec, "byzpy")


class CenteredClipping(Aggregator):
    """Clip the differences from a centre M times. The first centre, `init`, is "mean", "median" or "zero"."""

    name: ClassVar[str] = "centered_clipping"

    def __init__(self, *, c_tau: float, M: int = 10, eps: float = 0, init: str = "mean", chunk_size: int = 0) -> None:
        if init not in ("mean", "median", "zero"):
            raise SpecError(f"init is 'mean', 'median' or 'zero', got {init!r}")
        self.first = None if init == "zero" else parse(init)
        self.rule = parse(f"centered_clipping(tau={c_tau}, iterations={M})")

    def aggregate(self, rows: Any) -> Any:
        """Return the last centre."""
        return self.rule(rows) if self.first is None else self.rule(rows, center=self.first(rows))


class Bucketing(PreAggregator):
    """Average buckets of rows. The rows are taken in the order `perm`, or in a random order that `rng` seeds."""

    name: ClassVar[str] = "bucketing"

    def __init__(
        self,
        bucket_size: int,
        *,
        feature_chunk_size: int = 0,
        perm: Sequence[int] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.rule = parse(f"bucketing(s={bucket_size}, seed={(rng or random).randrange(SEED_RANGE)})")
        self.extras: dict[str, Any] = {} if perm is None else {"permutation": torch.tensor([*perm])}

    def pre_aggregate(self, rows: Any) -> Any:
        """Return the buckets' means."""
        return list(self.rule(rows, **self.extras))


class GaussianAttack(Attack):
    """Send noise that is new at each call."""

    name: ClassVar[str] = "gaussian"
    uses_honest_grads = True

    def __init__(self, mu: float = 0.0, sigma: float = 1.0, *, seed: int | None = None, chunk_size: int = 0) -> None:
        seed = random.randrange(SEED_RANGE) if seed is None else seed
        self.rule, self.calls = parse(f"gaussian(f=1, mean={mu}, sigma={sigma}, seed={seed})"), [0]

    def apply(self, *, honest_grads: Any = None, **others: Any) -> Any:
        """Return one vector of noise, with the form of the honest ones."""
        self.calls[0] += 1
        return self.rule(honest_grads, round=self.calls[0] - 1)[0]


class LabelFlipAttack(Attack):
    """Send `scale` times the gradient on wrong labels: num_classes - 1 - y, or those of a mapping."""

    name: ClassVar[str] = "label_flip"
    uses_model_batch = True

    def __init__(
        self,
        *,
        num_classes: int | None = None,
        mapping: Mapping[int, int] | None = None,
        loss_fn: Callable[[Tensor, Tensor], Tensor] = nn.functional.cross_entropy,
        scale: float = 1.0,
    ) -> None:
        if mapping is None and num_classes is None:
            raise SpecError("label flipping needs num_classes or a mapping")
        self.num_classes, self.mapping, self.loss_fn, self.scale = num_classes or 0, mapping, loss_fn, scale

    def apply(self, *, model: Any = None, x: Any = None, y: Any = None, **others: Any) -> Any:
        """Return a flat gradient of the model."""
        if model is None or x is None or y is None:
            raise SpecError("label flipping needs model, x and y")
        wrong = self.num_classes - 1 - y if self.mapping is None else y.clone()
        for old, new in (self.mapping or {}).items():
            wrong[y == old] = new
        return self.scale * compute_flat_gradient(model, self.loss_fn, x, wrong)
