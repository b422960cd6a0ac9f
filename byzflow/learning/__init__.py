"""Learning: one model, its data and its training steps, without other nodes.

- `datasets`, `image_files`: labelled data by name, and the files of MNIST and CIFAR-10
- `readers`, `samples`: the raw columns or images of a file; `readers` names the module of each format
- `description`, `encoding`: the meaning of the inputs of a model, and raw samples as such inputs
- `describing`, `claims`: the description of one file, and the one on which many sites agree
- `data_files`: all these steps, from a file to tensors
- `trained_model`, `layers`: a model's file as a model that takes raw data
- `partitions`, `batches`: the samples of each node, and their order
- `models`, `training`: small models by name, the loss of one batch, and the accuracy and loss on test data
- `model_vector`: a model as one flat vector, and the shapes of its arrays
- `optimizer`: optimiser steps that are equal on all nodes
- `learner`: the local work of one node, with its whole state
- `randomness`: random numbers that depend only on names and counts
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow.learning.datasets import load as load
    from byzflow.learning.models import make_model as make_model
    from byzflow.learning.partitions import partition as partition
    from byzflow.learning.trained_model import TrainedModel as TrainedModel
    from byzflow.learning.trained_model import load_model as load_model

__all__, __getattr__, __dir__ = exports(
    __name__,
    {
        "datasets": "load",
        "models": "make_model",
        "partitions": "partition",
        "trained_model": "TrainedModel load_model",
    },
)
