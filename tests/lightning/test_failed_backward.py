"""A backward pass that fails for lack of memory is completed with the memory that its activations held."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from byzflow_lightning.ddp.failures.failed_backward import BackwardTracker, clear_error_frames
from byzflow_lightning.ddp.loading.loader_workers import WorkerWatch
from byzflow_lightning.ddp.loading.loaders import BatchSource
from byzflow_lightning.reducer.exchange.collectives import Shards
from byzflow_lightning.reducer.exchange.overlap import Overlap


class DoublingFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x, None)
        return 2 * x

    @staticmethod
    def backward(ctx, gradient):
        return 2 * gradient


def run_out_of_memory(gradient):
    raise torch.OutOfMemoryError("out of memory")


def test_activations_are_freed_before_the_first_missing_gradient():
    first, last = nn.Linear(4, 4), nn.Linear(4, 1)
    model = SimpleNamespace(parameters=nn.Sequential(first, last).parameters, find_unused_parameters=False)
    tracker, hidden = BackwardTracker(model), first(torch.ones(2, 4)).tanh()
    memory, outputs = (
        StorageWeakRef(hidden.untyped_storage()),
        DoublingFunction.apply(hidden),
    )  # a program may keep its outputs
    del hidden
    outputs.register_hook(run_out_of_memory)
    loss, was_freed = last(outputs).sum(), []
    first.weight.register_hook(lambda _: was_freed.append(memory.expired()))
    with pytest.raises(torch.OutOfMemoryError):
        loss.backward()
    assert not memory.expired()
    tracker.fill_missing_gradients(loss)
    assert was_freed == [True]
    assert not first.weight.grad.any()
    assert first.weight.grad.is_contiguous()


def test_a_bucket_needs_no_new_memory_while_activations_are_alive():
    group = SimpleNamespace(size=lambda: 3, rank=lambda: 2)
    overlap = Overlap(SimpleNamespace(load_state=dict), group, lambda group, _: Shards(group), {})
    gradients = torch.ones(10)
    bucket = SimpleNamespace(buffer=lambda: gradients, index=lambda: 0, parameters=list, is_last=lambda: False)
    with mock.patch.object(torch.distributed, "all_to_all_single") as exchange:
        overlap.send_bucket(bucket)
        overlap.send_bucket(bucket)
    first, second = (call.args for call in exchange.call_args_list)
    assert second[0] is first[0]
    assert second[1] is gradients


def test_an_error_frees_its_tensors_and_leaves_the_loader_open():
    memories = []

    def read_batch(index):
        batch = torch.ones(3)
        memories.append(StorageWeakRef(batch.untyped_storage()))
        return 1 / index

    batches = iter(BatchSource(map(read_batch, [0, 1, 2]), WorkerWatch(lambda: False, None), pytest.fail))
    missing = next(batches)
    assert not memories[0].expired()
    clear_error_frames(missing)
    assert memories[0].expired()
    assert list(batches) == [1, 0.5]
