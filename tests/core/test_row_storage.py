"""Rows hold the memory that they read. A caller that changes a tensor gets the old values, or RowsError."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.engine.run.stack import Vectors, run_stack
from byzflow.errors import RowsError
from byzflow.layout import Span
from byzflow.passes import compute_inner_products
from byzflow.rows import Rows

FORMS = {
    "vectors": lambda tensor: tensor,
    "matrices": lambda tensor: tensor.view(2, -1),
    "strided": lambda tensor: tensor[::2],
    "one leaf": lambda tensor: {"w": tensor},
    "two leaves": lambda tensor: {"b": torch.full((2,), 3.0), "w": tensor},
}
CHANGES = {
    "data": lambda tensor: setattr(tensor, "data", torch.full((64,), 777.0)[:4]),
    "dtype": lambda tensor: setattr(tensor, "data", torch.zeros(64, dtype=torch.float16)),
    "set": lambda tensor: tensor.set_(torch.full((64,), 777.0)[:4]),
    "shrink": lambda tensor: tensor.resize_(4),
    "grow": lambda tensor: tensor.resize_(4096),
}
SPECS = ["mean", "median", "krum(f=1)", "nnm(f=1) | trimmed_mean(f=1)"]


def make_rows_of_threes(form):
    tensors = [torch.full((64,), 3.0) for _ in range(5)]
    return tensors, [*map(FORMS[form], tensors)]


def has_only_threes(result):
    return all(np.allclose(leaf, 3.0) for leaf in (result.values() if isinstance(result, dict) else [result]))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("form", ["vectors", "one leaf", "two leaves"])
def test_rows_keep_their_values_when_a_tensor_changes(form, change):
    tensors, rows = make_rows_of_threes(form)
    held_rows = Rows.of(rows)
    assert has_only_threes(byzflow.aggregate("mean", held_rows))
    CHANGES[change](tensors[2])
    assert all(has_only_threes(byzflow.aggregate(spec, held_rows)) for spec in SPECS)


@pytest.mark.parametrize("size", [0, 200])
@pytest.mark.parametrize("form", FORMS)
def test_a_storage_that_shrinks_is_refused_until_it_is_restored(form, size):
    tensors, rows = make_rows_of_threes(form)
    held_rows = Rows.of(rows)
    assert has_only_threes(byzflow.aggregate("mean", held_rows))
    tensors[2].untyped_storage().resize_(size)
    last = len(held_rows.layout.leaves) - 1
    reads = [lambda spec=spec: byzflow.aggregate(spec, held_rows) for spec in SPECS]
    reads += [lambda: compute_inner_products(held_rows, []), lambda: held_rows.tile(Span(last, 0, 32))]
    for read in [*reads, lambda: held_rows.pick(torch.tensor([held_rows.layout.d - 1]))]:
        with pytest.raises(RowsError, match=f"resized to {size}:"):
            read()
    tensors[2].untyped_storage().resize_(256)
    tensors[2].fill_(3.0)
    assert has_only_threes(byzflow.aggregate("mean", held_rows))


@pytest.mark.parametrize("form", [*FORMS, "stacked"])
def test_a_freed_tensor_is_refused(form):
    tensors, rows = ([stacked := torch.ones(5, 64)], stacked) if form == "stacked" else make_rows_of_threes(form)
    tensors[-1].untyped_storage().resize_(0)
    for spec in SPECS:
        with pytest.raises(RowsError, match="resized to 0"):
            byzflow.aggregate(spec, rows)


def test_an_extra_vector_is_held():
    _, rows = make_rows_of_threes("vectors")
    centre = torch.full((64,), 3.0)
    held_rows = Rows.of(rows).vector("centre", centre)
    alias = centre.detach()
    CHANGES["data"](centre)
    assert has_only_threes(byzflow.aggregate("mean", held_rows))
    alias.untyped_storage().resize_(0)
    with pytest.raises(RowsError, match="resized to 0"):
        compute_inner_products(Rows.of(rows), [held_rows])
    with pytest.raises(RowsError, match="resized to 0"):
        byzflow.aggregate("fltrust", rows, server=alias)


@pytest.mark.filterwarnings("ignore:Setting the dtype:DeprecationWarning")
def test_numpy_rows_keep_their_form():
    arrays = [np.full(64, 3.0, np.float32) for _ in range(5)]
    held_rows = Rows.of([{"w": array} for array in arrays])
    with pytest.raises(ValueError, match="cannot resize"):
        arrays[0].resize(4)
    for array in arrays:
        array.dtype = np.float16
    assert has_only_threes(byzflow.aggregate("mean", held_rows))


def test_an_expanded_row_needs_one_number():
    assert has_only_threes(byzflow.aggregate("median", Rows.of([torch.tensor([3.0]).expand(64)] * 5)))


@pytest.mark.parametrize("change", [*CHANGES.values(), lambda tensor: tensor.untyped_storage().resize_(0)])
def test_shared_vectors_do_not_use_old_addresses(change):
    vectors, mean, indices = Vectors(make_rows_of_threes("vectors")[0]), byzflow.parse("mean"), torch.arange(5)[None]
    assert has_only_threes(run_stack(mean, vectors, indices).values)
    change(vectors[2])
    with pytest.raises(RowsError):
        run_stack(mean, vectors, indices)
