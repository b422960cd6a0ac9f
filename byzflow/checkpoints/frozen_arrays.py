"""The checksums of frozen parameters, which sites report and a checkpoint keeps in place of the values."""

from collections.abc import Collection, Mapping

from torch import Tensor, nn

from byzflow.aggregation.state import hash_tensors
from byzflow.common.arrays.module_arrays import locate_array, strip_wrappers

HASH_DIGITS = 8  # a checksum has that many for an array's name, dtype and shape, and as many for its values
# A few numbers can be guessed from their checksum, such as a class weight that reveals a site's number of cases.
MIN_REPORTED_NUMBERS = 1000


def list_unsent_arrays(arrays: Mapping[str, Tensor], sent: Collection[str]) -> dict[str, Tensor]:
    """Return the plain arrays of floats that have none of these names, by their names without wrappers."""
    sent_names = set(map(strip_wrappers, sent))
    plain = {strip_wrappers(name): array for name, array in arrays.items() if locate_array(array)}
    return {name: array for name, array in plain.items() if name not in sent_names and array.is_floating_point()}


def select_large_parameters(arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the arrays whose checksums may leave a site. Buffers often hold statistics of its data."""
    parameters = {name: array for name, array in arrays.items() if isinstance(array, nn.Parameter)}
    return {name: array for name, array in parameters.items() if array.numel() >= MIN_REPORTED_NUMBERS}


def compute_checksums(arrays: Mapping[str, Tensor]) -> dict[str, str]:
    checksums = {}
    for name, array in arrays.items():
        form = hash_tensors({}, f"{name} {array.dtype} {tuple(array.shape)}")
        checksums[name] = form[:HASH_DIGITS] + hash_tensors({name: array})[:HASH_DIGITS]
    return checksums
