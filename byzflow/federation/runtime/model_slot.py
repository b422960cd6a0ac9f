"""The path of a run's model. A model that another run has left there stays under a second name."""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from torch import Tensor

from byzflow.aggregation.state import hash_tensors
from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import check_kind, keep_earlier_result
from byzflow.errors import ModelError, NewerFormat, NotWritten
from byzflow.learning.model_files.model_file import save_model
from byzflow.learning.trained_model import read_model_file

UNFINISHED = "unfinished"
"""The key of `ModelSlot.run_id` in the metadata of a model whose run went on. Only that run may replace it."""


class ModelSlot:
    """Raises SpecError if the file holds something other than a model of byzflow, such as pretrained weights."""

    def __init__(self, file: Path) -> None:
        check_kind(file, "a trained model of byzflow")
        self._file = file
        self.run_id = secrets.token_hex(8)
        """A resumed run takes it from its checkpoint."""
        self._written: tuple[int, ...] | None = None  # the identity of this process's last file
        self._earlier: Path | None = None

    def write(self, arrays: Mapping[str, Tensor], rounds: int, metadata: Mapping[str, str], is_end: bool) -> None:
        """Raises NotWritten."""
        try:
            if self._holds_other_result(arrays, is_end):
                self._earlier = keep_earlier_result(self._file)
        except OSError as error:
            raise NotWritten(f"the earlier {self._file} cannot be kept, so no model was written: {error}") from None
        save_model(self._file, arrays, rounds, metadata if is_end else {**metadata, UNFINISHED: self.run_id})
        self._written = self._identify()

    def holds(self, arrays: Mapping[str, Tensor]) -> bool:
        return hash_tensors(self._read()[0]) == hash_tensors(arrays)

    def withdraw(self) -> None:
        """Remove this run's unfinished model, and give the earlier one its name back."""
        if self._is_own_draft(self._read()[1]):
            with suppress(OSError):
                if self._earlier is None:
                    self._file.unlink()
                else:
                    self._earlier.replace(self._file)

    def _holds_other_result(self, arrays: Mapping[str, Tensor], is_end: bool) -> bool:
        if not is_regular_file(self._file) or self._identify() == self._written:
            return False
        stored, metadata = self._read()
        if self._is_own_draft(metadata):
            return False
        is_repeated = (is_end or UNFINISHED in metadata) and hash_tensors(stored) == hash_tensors(arrays)
        return not is_repeated

    def _is_own_draft(self, metadata: Mapping[str, str]) -> bool:
        return metadata.get(UNFINISHED) == self.run_id

    def _identify(self) -> tuple[int, ...]:
        stat = self._file.stat()
        return stat.st_ino, stat.st_mtime_ns, stat.st_size

    def _read(self) -> tuple[dict[str, Tensor], dict[str, str]]:
        try:
            return read_model_file(self._file)
        except ModelError, NewerFormat:
            return {}, {}
