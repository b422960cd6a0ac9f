"""FLTrust: trust in updates that resemble the server's own one."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from byzflow.errors import RowsError
from byzflow.gram import Gram
from byzflow.operators import Mixing, faults
from byzflow_aggregators.cosines import compute_cosine_similarities


@dataclass(frozen=True)
class FLTrust(Mixing):
    """Rescale updates to the server update's norm, and weight them by their positive cosine to it. Needs n >= f + 1.

    Cao et al., NDSS 2021, https://arxiv.org/abs/2012.13995. Pass the server's update as `server`. An update that points
    away from it has weight 0, and so has a zero update. If no update has weight, it raises an error. f only sets the
    minimum n.
    """

    name: ClassVar[str] = "fltrust"
    aliases: ClassVar[tuple[str, ...]] = ("fl_trust",)
    paper: ClassVar[str] = "https://arxiv.org/abs/2012.13995"
    vectors: ClassVar[tuple[str, ...]] = ("server",)
    needs_server_update: ClassVar[bool] = True
    f: int | None = faults(default=None)

    @property
    def min_senders(self) -> int:
        """f + 1."""
        return self.declared + 1

    def weights(self, gram: Gram) -> Tensor:
        """Return (n,) weights: trust / sum of trust * ||server|| / ||row||."""
        server, norms = gram.point("server"), gram.products.diagonal().clamp(min=0).sqrt()
        trust = compute_cosine_similarities(gram.products)[: gram.n, server].clamp(min=0)
        if not bool(trust.any()):
            raise RowsError(f"{self.name}: no update points in the direction of `server`, so none is trusted")
        return torch.where(trust > 0, trust / trust.sum() * norms[server] / norms[: gram.n], 0.0)
