"""Local learning: one model, its data and its training steps, without other nodes."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.learning.datasets import load as load
    from byzflow.learning.models import make_model as make_model
    from byzflow.learning.partitions import partition as partition
    from byzflow.learning.trained_model import TrainedModel as TrainedModel
    from byzflow.learning.trained_model import load_model as load_model

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "datasets": "load",
        "models": "make_model",
        "partitions": "partition",
        "trained_model": "TrainedModel load_model",
    },
)
