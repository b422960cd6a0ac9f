"""A model as one vector: views, policies for buffers, digests and schemas."""

import copy

import pytest
import torch
from torch import Tensor, nn

from byzflow.errors import ModelError, NonFiniteRows, SpecError
from byzflow.learning.model_vector import ModelVector
from byzflow.learning.models import MODELS, make_model


def make_batch_norm_net() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.ReLU(), nn.Linear(4, 2))


def test_flattening_keeps_outputs_and_shares_memory() -> None:
    module = make_batch_norm_net().eval()
    x = torch.randn(5, 3)
    before = module(x)
    model = ModelVector(module)
    assert torch.equal(module(x), before)
    flat = torch.cat([parameter.detach().flatten() for parameter in module.parameters()])
    assert len(model) == 34
    assert torch.equal(model.get(), flat)
    assert model.get().is_contiguous()
    assert model.get().data_ptr() == model.get().data_ptr() == module[0].weight.data_ptr()
    model.set(2 * flat)
    assert torch.equal(module[3].bias, flat[-2:] * 2)
    module[0].weight.data.zero_()  # what an optimiser does
    assert not model.get()[:12].any()


def test_state_dicts_and_copies_go_on_to_work() -> None:
    module = make_batch_norm_net()
    model = ModelVector(module, buffers="mix")
    saved = copy.deepcopy(module.state_dict())
    model.set(torch.zeros(len(model)))
    module.load_state_dict(saved)
    assert model.get().any()
    module_copy = copy.deepcopy(module)
    model.set(torch.zeros(len(model)))
    assert module_copy[0].weight.any()


def test_mixed_buffers_are_the_end_of_the_vector_and_follow_training() -> None:
    module = make_batch_norm_net()
    model = ModelVector(module, buffers="mix")
    assert len(model) == 34 + 8
    assert model.trainable.tolist() == [True] * 34 + [False] * 8
    module.train()(torch.randn(6, 3) + 5)
    assert torch.equal(model.get()[34:38], module[1].running_mean)
    assert module[1].running_mean.any()
    assert model.local_buffers().keys() == {"1.num_batches_tracked"}
    local = ModelVector(make_batch_norm_net())
    assert local.local_buffers().keys() == {"1.running_mean", "1.running_var", "1.num_batches_tracked"}


def test_frozen_and_shared_parameters_are_there_once() -> None:
    module = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    module[1].weight = module[0].weight
    module[0].bias.requires_grad_(False)
    model = ModelVector(module)
    assert len(model) == 9 + 3 + 3
    assert model.trainable.tolist() == [True] * 9 + [False] * 3 + [True] * 3
    model.set(torch.arange(15.0))
    assert torch.equal(module[1].weight, module[0].weight)


@pytest.mark.parametrize(
    "vector", [torch.zeros(33), torch.zeros(1), torch.zeros(34, 1), torch.zeros(34).long(), torch.tensor(1.0)]
)
def test_vectors_that_do_not_fit_are_refused(vector: Tensor) -> None:
    model = ModelVector(make_batch_norm_net())
    before = model.digest()
    with pytest.raises(ModelError, match="vector of 34 floating numbers"):
        model.set(vector)
    assert model.digest() == before


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), 1e300])
def test_numbers_that_are_not_finite_in_the_model_are_refused_on_demand(bad: float) -> None:
    model = ModelVector(make_batch_norm_net())
    vector = torch.ones(34, dtype=torch.float64)
    vector[3] = bad
    before = model.digest()
    with pytest.raises(NonFiniteRows, match=r"1 of .*34 numbers"):
        model.set(vector, finite=True)
    assert model.digest() == before
    model.set(torch.full((34,), 1e30), finite=True)


@pytest.mark.parametrize("change", ["to", "half", "replace", "buffer"])
def test_replaced_arrays_raise_an_error(change: str) -> None:
    module = make_batch_norm_net()
    model = ModelVector(module, buffers="mix")
    if change == "to":
        module.to(torch.float64)
    elif change == "half":
        module.half()
    elif change == "replace":
        module[3].weight = nn.Parameter(torch.zeros(2, 4))
    else:
        module[1].running_mean = torch.zeros(4)
    for method in (model.get, model.digest, lambda: model.set(torch.zeros(42))):
        with pytest.raises(ModelError, match=r"no longer part.*dtype"):
            method()


def test_parameters_with_new_memory_return_to_the_vector() -> None:
    module = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
    model, (first, second) = ModelVector(module), module.parameters()
    model.set(torch.arange(8.0))
    first.data, second.data = second.data, first.data
    assert model.get().tolist() == [4, 5, 6, 7, 0, 1, 2, 3]
    first.data = foreign = torch.ones(2, 2)
    model.set(torch.zeros(8))
    assert (first.sum(), foreign.sum()) == (0, 4)
    first.data = torch.ones(4)
    with pytest.raises(ModelError, match=r"0\.weight is no longer part"):
        model.get()


def test_models_that_are_no_vector_are_refused() -> None:
    with pytest.raises(ModelError, match="ReLU has no parameters"):
        ModelVector(nn.ReLU())
    with pytest.raises(ModelError, match="no parameters"):
        ModelVector(nn.ParameterList([torch.empty(0)]))
    with pytest.raises(ModelError, match=r"dtypes.*torch.float32, torch.float64"):
        ModelVector(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double()))
    with pytest.raises(ModelError, match="lazy"):
        ModelVector(nn.LazyLinear(3))
    with pytest.raises(ModelError, match=r"complex64.*real arrays"):
        ModelVector(nn.Linear(2, 2, dtype=torch.complex64))
    with pytest.raises(SpecError, match="'local' or 'mix', got 'average'"):
        ModelVector(make_batch_norm_net(), buffers="average")  # type: ignore[arg-type]


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16])
def test_other_dtypes_stay(dtype: torch.dtype) -> None:
    model = ModelVector(make_batch_norm_net().to(dtype))
    assert model.get().dtype == dtype
    model.set(torch.ones(34))
    assert model.get().eq(1).all()
    assert len(model.digest()) == 64


def test_digests_tell_models_apart() -> None:
    first, second = ModelVector(make_batch_norm_net()), ModelVector(make_batch_norm_net())
    assert first.digest() == second.digest()
    first.module[1].running_mean.add_(1)
    assert first.digest() == second.digest()  # buffers stay local
    changed = second.get().clone()
    changed[20] = changed[20].nextafter(torch.tensor(9.0))
    second.set(changed)
    assert first.digest() != second.digest()
    assert ModelVector(nn.Linear(2, 3, bias=False)).digest() != ModelVector(nn.Linear(3, 2, bias=False)).digest()


def test_schemas_are_of_names_shapes_and_dtypes() -> None:
    schema = [(array.name, array.kind) for array in ModelVector(make_batch_norm_net()).schema]
    assert schema[:3] == [("0.weight", "parameter"), ("0.bias", "parameter"), ("1.weight", "parameter")]
    assert schema[-3:-1] == [("1.running_mean", "buffer"), ("1.running_var", "buffer")]
    assert schema[-1] == ("1.num_batches_tracked", "integer")
    modules = (
        make_batch_norm_net(),
        make_batch_norm_net().double(),
        make_batch_norm_net()[:2],
        nn.Linear(2, 3),
        nn.Linear(3, 2),
    )
    hashes = [ModelVector(module).schema_hash() for module in modules]
    assert len(set(hashes)) == 5
    changed = make_batch_norm_net()
    changed[0].weight.data.zero_()
    assert ModelVector(changed).schema_hash() == hashes[0]


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_models_by_name_depend_on_the_seed_alone(name: str) -> None:
    state = torch.get_rng_state()
    first, second = make_model(name, (1, 16, 16), 10, seed=4), make_model(name, (1, 16, 16), 10, seed=4)
    assert torch.equal(torch.get_rng_state(), state)
    assert ModelVector(first).digest() == ModelVector(second).digest()
    assert first(torch.zeros(5, 1, 16, 16)).shape == (5, 10)
    if name not in ("softmax", "linear"):
        assert ModelVector(make_model(name, (1, 16, 16), 10, seed=5)).digest() != ModelVector(first).digest()


def test_invalid_model_names_and_shapes_are_refused() -> None:
    with pytest.raises(SpecError, match="did you mean softmax"):
        make_model("softmx", (3,), 2)
    with pytest.raises(ModelError, match="cnn needs images"):
        make_model("cnn", (64,), 10)
    with pytest.raises(ModelError, match="one class at least"):
        make_model("mlp", (64,), 0)
