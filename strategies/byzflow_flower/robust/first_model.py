"""The initial model of an app of the older API that sets no `initial_parameters`. Flower takes one client's."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from logging import getLogger
from statistics import mode
from typing import Any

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
from byzflow_flower.robust.metric_functions import is_from_flower

logger = getLogger("flwr")  # Flower's own
MAX_ASKED = 11  # with a fifth faulty, they are the majority of so many in one run of a hundred
TIMEOUT_S = 600  # if the app has no round_timeout
# Random initializations of arrays of at least this size differ by far less than this ratio.
MIN_COMPARED_SIZE = 30
MAX_SCALE_RATIO = 3.0
ADVICE = "pass initial_parameters to your strategy"
Scales = dict[tuple[Any, ...], NDArray[Any]]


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
    return models[_find_typical(list(map(_measure_scales, models)))]


def _request_model(client: ClientProxy, timeout: float) -> list[Parameters]:
    with suppress(Exception):  # any client may fail
        result = client.get_parameters(ins=GetParametersIns(config={}), timeout=timeout, group_id=0)
        if result.status.code == Code.OK and result.parameters.tensors:
            return [result.parameters]
    return []


def _measure_scales(model: Parameters) -> Scales:
    """Return the root mean square and the deviation of each array, by its place and shape."""
    scales = {}
    for name, array in to_unchecked_record(model).items():
        with suppress(BadArray), np.errstate(all="ignore"):
            values = read_numeric(array).astype(float)
            scales[name, values.shape] = np.array([np.sqrt(np.square(values).mean()), values.std()])
    return scales


def _find_typical(models: list[Scales]) -> int:
    """Return the first model with the usual shapes, among those that have the fewest arrays of an unusual scale."""
    keys = mode(map(tuple, models))
    faults = {index: 0 for index, scales in enumerate(models) if tuple(scales) == keys}
    for key in keys:
        scales = np.array([models[index][key] for index in faults])
        scales[np.isnan(scales)] = np.inf
        usual = np.sort(scales, 0)[(len(scales) - 1) // 2]
        is_usual = (usual / MAX_SCALE_RATIO <= scales) & (scales / MAX_SCALE_RATIO <= usual)
        if np.prod(key[1]) < MIN_COMPARED_SIZE:
            is_usual = np.isfinite(scales)
        for index, is_typical in zip(faults, is_usual.all(1), strict=True):
            faults[index] += not is_typical
    return min(faults, key=faults.__getitem__)
