"""The loss of any model on fixed samples, by which a server compares models."""

import math
from copy import deepcopy

import torch
from torch import Tensor

from byzflow.errors import DataError
from byzflow.learning.batches import TensorBatches
from byzflow.learning.learner import Learner
from byzflow.learning.model_vector import ModelVector
from byzflow.learning.steps.placement import move_batch
from byzflow.learning.steps.training import compute_batch_loss

MAX_BATCH_SAMPLES = 256


class SampleLoss:
    """A function from a model (d,) to its mean loss on all samples of a learner. It uses a copy of the module.

    The module is in evaluation mode. But BatchNorm uses the statistics of the samples, unless its own are part of the
    vector: a server that does not train has none. Raises DataError unless the learner's data are two tensors.
    """

    def __init__(self, learner: Learner) -> None:
        if not isinstance(batches := learner.batches, TensorBatches):
            raise DataError("the server's samples must be two tensors (x, y), got a loader")
        module = deepcopy(learner.module).eval()
        for layer in module.modules() if learner.model.buffers == "local" else ():
            if getattr(layer, "track_running_stats", False):
                layer.train()
        self._model = ModelVector(module, buffers=learner.model.buffers)
        self._buffers = self._model.local_buffers()
        self._criterion, self._task, self._device = learner.criterion, learner.task, learner.device
        count = math.ceil(batches.samples / MAX_BATCH_SAMPLES)
        self._batches = list(zip(batches.x.tensor_split(count), batches.y.tensor_split(count), strict=True))
        self._samples = batches.samples

    @torch.no_grad()
    def __call__(self, model: Tensor) -> float:
        """Return the loss. Raises ModelError for a vector of another length."""
        module, total = self._model.module, 0.0
        self._model.set(model)
        for name, buffer in self._buffers.items():
            module.get_buffer(name).copy_(buffer)
        for index, batch in enumerate(self._batches):
            loss, _ = compute_batch_loss(module, self._criterion, move_batch(batch, self._device), index, self._task)
            total += math.nan if loss is None else float(loss) * len(batch[1])
        return total / self._samples
