"""The host's work in a step does not grow with the number of layers, and flat buffers change no result."""

import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import byzflow_lightning
from byzflow_lightning import RobustReducer
from byzflow_lightning.ddp.hooks import do_nothing
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement

SOURCE = str(Path(byzflow_lightning.__file__).parent)
LOOKUPS = ("id", "items")  # which list the parameters and buffers, in nanoseconds
AUTOGRAD_HOOK = "_note_new_gradient"  # autograd calls it for each parameter, and it only reads a flag

pytestmark = pytest.mark.usefixtures("single_rank_group")


@contextmanager
def count_calls():
    """Count the calls that the package's code makes or gets, of Python's functions and of compiled ones."""
    calls, previous = Counter(), sys.getprofile()

    def record_call(frame, event, function):
        is_call = event == "call" or (event == "c_call" and function.__name__ not in LOOKUPS)
        if is_call and frame.f_code.co_filename.startswith(SOURCE):
            calls[frame.f_code.co_name] += 1

    sys.setprofile(record_call)
    try:
        yield calls
    finally:
        sys.setprofile(previous)


def count_calls_of_step(layers, overlap, rule):
    model = nn.Sequential(*(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)) for _ in range(layers)))
    model[0].eval()  # some statistics do not change
    ddp, optimizer = DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.1)
    reducer = RobustReducer("mean", aggregate_in="backward", buffers=rule)
    reducer.attach(ddp, overlap=overlap)
    for _ in range(4):
        with count_calls() as calls:
            ddp(torch.randn(4, 3)).square().mean().backward()
            reducer.reduce(optimizer)
        optimizer.zero_grad()
    del calls[AUTOGRAD_HOOK]
    return calls


@pytest.mark.medium
@pytest.mark.parametrize(("overlap", "rule"), [(True, "select"), (False, "select"), (True, "median")])
def test_a_step_makes_as_many_calls_for_any_number_of_layers(overlap, rule):
    few, many = (count_calls_of_step(layers, overlap, rule) for layers in (2, 12))
    assert few["agree_on_values"]
    assert many == few


def change_buffers(model, step):
    generator = torch.Generator().manual_seed(step)
    for norm in model[step % 2 :]:
        norm(torch.randn(4, 3, generator=generator, dtype=norm.running_mean.dtype))
    if step == 3:
        model[1].running_var[0] = torch.nan
    if step == 5:
        model.level = torch.ones(2, 3).T
    if step == 7:
        model[0].double()
    model.level += 1
    if step == 9:
        model.level[0] = torch.inf


@pytest.mark.medium
@pytest.mark.parametrize("rule", ["select", "median"])
def test_flat_buffers_have_the_bits_of_single_ones(monkeypatch, rule):
    histories = []
    for flatten in (BufferAgreement._flatten_last_values, do_nothing):
        monkeypatch.setattr(BufferAgreement, "_flatten_last_values", flatten)
        model = nn.Sequential(nn.BatchNorm1d(3), nn.BatchNorm1d(3), nn.BatchNorm1d(3).bfloat16())
        model.register_buffer("level", torch.zeros(()))
        agreement = BufferAgreement(model, 0, dist.group.WORLD, shared=True, rule=rule)
        histories.append([])
        for step in range(11):
            change_buffers(model, step)
            with torch.inference_mode(step == 5):
                agreement.agree_on_values(is_step_skipped=step in (3, 9), ends_step=True)
            histories[-1].append([buffer.clone() for buffer in model.buffers()])
        assert all(buffer.isfinite().all() for buffer in model.buffers())
    torch.testing.assert_close(*histories, rtol=0, atol=0)
