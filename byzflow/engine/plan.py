"""What `Operator.plan` returns. `run/plan.py` estimates it."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Pass:
    """One pass over the rows."""

    what: str
    bytes: int
    """Read and written."""
    operations: int
    """Multiplications and additions, or comparisons."""
    milliseconds: float
    """Expected on this machine, with torch's current number of threads."""


@dataclass(frozen=True)
class Plan:
    """The passes of an operator over n rows of d coordinates. The n x n work between them does not depend on d."""

    operator: str
    n: int
    d: int
    passes: tuple[Pass, ...]

    @property
    def milliseconds(self) -> float:
        """The expected time of all passes."""
        return sum(step.milliseconds for step in self.passes)

    def __str__(self) -> str:
        """Return a table with the GB, Gop and ms of each pass."""
        head = f"{self.operator}: n = {self.n}, d = {self.d:,}; about {self.milliseconds:.1f} ms"
        lines = [
            f"  {step.what:<34} {step.bytes / 1e9:8.3f} GB {step.operations / 1e9:9.3f} Gop {step.milliseconds:8.1f} ms"
            for step in self.passes
        ]
        return "\n".join([head, *lines])
