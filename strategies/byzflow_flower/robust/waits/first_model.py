"""The initial model of an app of the older API that sets no `initial_parameters`. Flower takes one client's."""

import hashlib
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from logging import getLogger
from statistics import mode
from typing import Any, NamedTuple

import numpy as np
from flwr.common import Code, GetParametersIns, Parameters
from flwr.server.client_manager import ClientManager
from flwr.server.client_proxy import ClientProxy
from numpy.typing import NDArray

from byzflow.aggregation.participation import MIN_ASKED
from byzflow.common.global_rngs import fork_global_rngs
from byzflow_flower.arrays.npy import BadArray, read_numeric
from byzflow_flower.arrays.parameters import to_unchecked_record
from byzflow_flower.internals import find_older_server_call
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower

logger = getLogger("flwr")  # Flower's own
MAX_ASKED = 11  # with a fifth faulty, they are the majority of so many in one run of a hundred
TIMEOUT_S = 600  # if the app has no round_timeout
# The scales of random initializations differ by less than these ratios, and those of small arrays by more.
MAX_SCALE_RATIO = 3.0
MAX_SMALL_SCALE_RATIO = 10.0
MIN_LARGE_SIZE = 30
MAX_EXCESS = 1000.0  # above that of any finite scales
ADVICE = "pass initial_parameters to your strategy"


class _Summary(NamedTuple):
    """The root mean square and the deviation of an array, and a digest of its values."""

    scales: NDArray[np.float64]
    digest: bytes


Summaries = dict[tuple[Any, ...], _Summary]


def choose_first_model(
    manager: ClientManager, is_excluded: Callable[[ClientProxy], bool], wait_for_clients: Callable[[], None]
) -> Parameters | None:
    """Return a client's model that resembles most others, or None to leave the choice to Flower. Both get a warning."""
    is_random = is_from_flower(manager.sample)  # an app's own manager may choose a client on purpose
    call = find_older_server_call()
    if is_random and call:  # without a server, as in a test, nobody would connect
        wait_for_clients()
    timeout = call.get("timeout") or TIMEOUT_S
    clients = [client for client in list(manager.all().values()) if not is_excluded(client)]
    models = []
    if is_random and len(clients) >= MIN_ASKED:
        (drawn,) = manager.sample(1)  # as Flower does, so that a seeded run keeps its model
        first, *others = sorted(clients, key=lambda client: client is not drawn)[:MAX_ASKED]
        models = _request_model(first, timeout)
        with fork_global_rngs():
            models += [model for client in others for model in _request_model(client, timeout)]
    if not models:
        logger.warning("one client will supply the initial model, so a faulty one can prevent all learning: %s", ADVICE)
        return None
    text = "the initial model is a typical one of %d clients' models, which a deliberate attacker can still choose: %s"
    logger.warning(text, len(models), ADVICE)
    return models[_find_typical(list(map(_summarize_arrays, models)))]


def _request_model(client: ClientProxy, timeout: float) -> list[Parameters]:
    with suppress(Exception):  # any client may fail
        result = client.get_parameters(ins=GetParametersIns(config={}), timeout=timeout, group_id=0)
        if result.status.code == Code.OK and result.parameters.tensors:
            return [result.parameters]
    return []


def _summarize_arrays(model: Parameters) -> Summaries:
    """Return the summary of each array, by its place and shape."""
    summaries = {}
    for name, array in to_unchecked_record(model).items():
        with suppress(BadArray), np.errstate(all="ignore"):
            values = read_numeric(array).astype(float)
            if values.size:
                scales = np.array([np.sqrt(np.square(values).mean()), values.std()])
                summaries[name, values.shape] = _Summary(scales, hashlib.sha256(values.tobytes()).digest())
    return summaries


def _find_typical(models: list[Summaries]) -> int:
    """Return the first model with the usual shapes, among those whose arrays are the least unusual."""
    keys = mode(map(tuple, models))
    candidates = [index for index, summaries in enumerate(models) if tuple(summaries) == keys]
    excess = np.zeros(len(candidates))
    for key in keys:
        excess += _measure_excess([models[index][key] for index in candidates], int(np.prod(key[1])))
    return candidates[int(excess.argmin())]


@np.errstate(all="ignore")
def _measure_excess(arrays: list[_Summary], size: int) -> NDArray[np.float64]:
    """Return how far each client's array is outside the usual scales, as a logarithm.

    An array that most clients share, such as a zero bias or a pretrained layer, leaves no room for another one.
    """
    ((digest, count),) = Counter(array.digest for array in arrays).most_common(1)
    if 2 * count > len(arrays):
        return np.array([0.0 if array.digest == digest else MAX_EXCESS for array in arrays])
    scales = np.nan_to_num([array.scales for array in arrays], nan=np.inf, posinf=np.inf)
    usual = np.sort(scales, 0)[(len(scales) - 1) // 2]
    max_ratio = MAX_SCALE_RATIO if size >= MIN_LARGE_SIZE else MAX_SMALL_SCALE_RATIO
    distances = np.where(scales == usual, 0.0, np.abs(np.log(scales / usual)))
    excess: NDArray[np.float64] = (distances.max(1) - np.log(max_ratio)).clip(0, MAX_EXCESS)
    return excess
