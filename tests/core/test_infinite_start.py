"""A `RobustServer` whose start has Inf, in a mask or in statistics that have seen no data."""

import numpy as np
import pytest
import torch

from byzflow import RobustServer


@pytest.mark.parametrize(
    "make_array", [torch.tensor, lambda values: np.array(values, np.float32)], ids=["torch", "numpy"]
)
@pytest.mark.parametrize("fifth", [np.inf, np.nan, 1e30])
def test_statistics_leave_inf_and_a_mask_stays(make_array, fifth):
    def make_model(weight, lowest, masked=-np.inf):
        arrays = {"weight": [weight] * 3, "mask": [1.0, masked], "lowest": lowest, "norm.running_var": [lowest]}
        return {name: make_array(values) for name, values in arrays.items()}

    models = [make_model(1.5, lowest) for lowest in (4.0, 5.0, 5.0, 6.0)] + [make_model(1.5, fifth, fifth)]
    end = RobustServer(f=1).aggregate(dict(enumerate(models)), start=make_model(1.0, np.inf)).value
    assert end["lowest"] == end["norm.running_var"] == 5
    assert end["mask"].tolist() == [1, -np.inf]
    assert end["weight"].tolist() == pytest.approx([1.5] * 3)
