"""Digests of the encoded data of runs. The id of a run has the bytes of its files, but not how a version read them."""

import logging
from collections.abc import Hashable
from threading import Lock

from byzflow.config.config import Config, is_data_path
from byzflow.errors import ByzflowError

ARRAYS = ("train_x", "train_y", "test_x", "test_y", "groups", "test_groups")
DIGEST_LENGTH = 16


def get_data_key(config: Config) -> Hashable:
    """Return the same key for runs that have the same encoded data. The model "linear" has an encoding of its own."""
    return repr(config.data), config.federation.seed, config.model.name == "linear"


class DataDigests:
    """Computes the digest of each encoding once, for any thread."""

    def __init__(self) -> None:
        self._digests: dict[Hashable, str] = {}
        self._lock = Lock()

    def compute(self, config: Config) -> str:
        """Return the digest of the data as this version reads them; "" unless they are files that it can read."""
        if not is_data_path(config.data.name):
            return ""
        key = get_data_key(config)
        with self._lock:
            if key not in self._digests:
                self._digests[key] = _hash_encoded_data(config)
            return self._digests[key]


def _hash_encoded_data(config: Config) -> str:
    from byzflow.aggregation.state import hash_tensors
    from byzflow.config.data import load_split

    def drop_record(record: logging.LogRecord) -> bool:
        return False

    data_log = logging.getLogger("byzflow.data")
    data_log.addFilter(drop_record)  # the lines on the columns would be repeated for each seed
    try:
        split = load_split(config)
    except ByzflowError:
        return ""
    finally:
        data_log.removeFilter(drop_record)
    arrays = {name: getattr(split, name) for name in ARRAYS}
    return hash_tensors({name: array for name, array in arrays.items() if array is not None})[:DIGEST_LENGTH]
