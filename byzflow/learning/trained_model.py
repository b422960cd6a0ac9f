"""A trained model with the description of its data: it takes raw rows or images, and gives classes or numbers."""

import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from byzflow.aggregation.state import as_checkpoint_error, read_state_file
from byzflow.common.arrays.partial_state import FROZEN_KEY
from byzflow.common.files import formats
from byzflow.errors import CheckpointError, DataError, ModelError, NewerFormat, format_error
from byzflow.learning.description.encoding import as_numbers, encode_inputs, match_columns, suggest_columns
from byzflow.learning.description.far_numbers import find_far_rows
from byzflow.learning.description.schema import Description, Input, Label, fold_word, format_number, join_words
from byzflow.learning.model_files.checkpoint_model import (
    is_checkpoint,
    load_learner_states,
    load_named_arrays,
    read_named_arrays,
    select_learner_states,
    split_learner_states,
)
from byzflow.learning.model_files.layers import build_layers, describe_layers
from byzflow.learning.model_files.model_file import check_model_format
from byzflow.learning.readers.cells import MISSING, normalize_cell, parse_number
from byzflow.learning.readers.image_folders import decode_images
from byzflow.learning.readers.text_columns import align_names
from byzflow.learning.samples import Column, Numbers, ReadOptions, Samples, Words
from byzflow.learning.splits.data_files import as_table, prefix_errors_with_path, read_raw
from byzflow.learning.steps.placement import get_module_device, move_batch, move_module
from byzflow.learning.transforms import standardize

log = logging.getLogger("byzflow.data")
# The keys in the metadata of a model's file.
DESCRIPTION = "description"
LAYERS = "layers"
DECIMAL = "decimal"
ABSENT_TEXTS = MISSING | {"NaT"}
BATCH_NUMBERS = 1 << 20


class TrainedModel:
    """A trained model with its preprocessing. `load_model` returns it.

        model.predict([{"age": 70, "pulse": 80, "smoker": "no"}])

    The data are one of these:

    * The path of a table, of an image, or of a folder of images.
    * For a table: a DataFrame, a list of rows by column name, one such row, or a mapping of whole columns.
    * For images: a list of paths or of Pillow's images.
    * An array (n, ...), if the model has learnt from one. Images are (n, channels, height, width), with raw pixels.

    Other columns are ignored. None and NaN are missing values, and so is an unknown word, with a warning.
    A number far from those of the training gives a warning too. No row's prediction depends on the other rows.

    Attributes
    ----------
    module : the `nn.Module`, in evaluation mode. It takes the result of `encode`.
    description : the meaning of its inputs and outputs. Raises ModelError if the file has none.
    """

    _decimal = ""

    def __init__(self, module: nn.Module, description: Description | None) -> None:
        self.module = module.eval()
        if description is not None:
            self.description = description

    @cached_property
    def description(self) -> Description:
        """Raise ModelError: only a model without a description gets here."""
        raise ModelError(
            "the model has no description of its data: call load_model(file, Net()).module on inputs that you "
            "prepare, or train it anew with `byzflow run`, without resuming"
        )

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, in the order of `predict_proba`; empty for a regression."""
        return self.description.label.classes

    def predict(self, data: Any) -> NDArray[Any]:
        """Return the name of the most probable class of each sample (n,), or the number of a regression."""
        return self.decode(self.compute_scores(data))

    def predict_proba(self, data: Any) -> NDArray[np.float64]:
        """Return the probability of each class (n, classes). Raises ModelError for a regression."""
        if not self.classes:
            raise ModelError("a regression has no probabilities: call predict")
        return self.compute_scores(data).double().softmax(1).numpy()

    def encode(self, data: Any) -> Tensor:
        """Return the inputs (n, ...) of `module`. Raises DataError for a missing column, or a word among numbers."""
        samples = self._as_samples(data)
        inputs, findings = encode_inputs(self.description, samples)
        absent = findings.absent
        if absent:
            hint = suggest_columns(absent, [*samples.columns, *samples.unused], self.description.columns)
            raise DataError(f"the columns {join_words(absent)} are missing: add them, even if they are empty{hint}")
        for name, words in findings.unknown.items():
            log.warning("column %s has unknown categories, which count as missing: %s", name, join_words(words))
        _warn_of_far_numbers(self.description, samples)
        if self.description.standardize is not None:
            return standardize(torch.from_numpy(inputs), self.description.standardize)
        return torch.from_numpy(inputs)

    @torch.no_grad()
    def compute_scores(self, data: Any) -> Tensor:
        """Return the outputs (n, classes) of `module`, on the CPU; (n, 1) for a regression."""
        inputs = self.encode(data)
        outputs = self.description.outputs
        batches: Sequence[Tensor] = ()
        if len(inputs) > 0:
            batch_size = max(1, BATCH_NUMBERS // math.prod(self.description.shape))
            batches = torch.split(inputs, batch_size)
        device = get_module_device(self.module)
        scores = [torch.empty(0, outputs, device="cpu")]
        try:
            for batch in batches:
                part = self.module(move_batch(batch, device)).reshape(len(batch), -1)
                scores.append(part[:, :outputs].cpu())
            return torch.cat(scores)
        except RuntimeError as error:
            raise ModelError(f"the model fails on inputs {tuple(inputs.shape)}: {format_error(error)}") from error

    def decode(self, scores: Tensor) -> NDArray[Any]:
        """Return the classes or numbers (n,) that the outputs of `module` mean."""
        centre_and_scale = self.description.target_scale
        if centre_and_scale is not None:
            centre, scale = centre_and_scale
            numbers: NDArray[Any] = scores[:, 0].cpu().double().numpy() * scale + centre
            return numbers
        classes: NDArray[Any] = np.array(self.classes, dtype=object).take(scores.argmax(1).cpu().numpy())
        return classes

    def read(
        self,
        path: str | PathLike[str],
        header: bool | None = None,
        decimal: str = "",
        *,
        keep: Sequence[str] = (),
        encoding: str = "",
    ) -> Samples:
        """Return all samples of a file or folder, with their labels if it has some; of an archive, its test set.

        `keep` names columns of a table, such as ids. The result has their cells as text, in `kept`.
        `encoding` is that of a text table, by default UTF-8.
        """
        path = Path(path)
        if not path.exists():
            raise DataError(f"there is no file {path}")
        options = ReadOptions(header=header, decimal=decimal, labelled=False, keep=tuple(keep), encoding=encoding)
        options = replace(self.description.adapt_read_options(options), trained_decimal=self._decimal)
        samples, test = read_raw(path, replace(options, trained_moments=_list_moments(self.description)))
        if samples.columns:
            for note in samples.notes:
                log.warning("%s: %s", path, note)
        return samples if test is None else test

    def _as_samples(self, data: Any) -> Samples:
        if isinstance(data, Samples):
            return data
        if isinstance(data, str | PathLike):
            return self.read(data)
        array = self.description.array
        if array is None:  # the model has learnt from a table
            return _convert_table_to_samples(data, self.description, self._decimal)
        if array.images and not isinstance(data, np.ndarray | Tensor):
            listed = data if isinstance(data, list | tuple) else [data]
            images = [Path(image) if isinstance(image, str) else image for image in listed]
            channels, height, width = array.shape
            return Samples(array=decode_images(images, (channels, height, width)), images=True)
        return Samples(array=_as_array(data))


class _NamedArrays(nn.Module):
    """The arrays of a model whose code is unknown, as its state dict."""

    def __init__(self, arrays: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._names = list(arrays)
        for place, array in enumerate(arrays.values()):  # a buffer's name may have no dot
            self.register_buffer(str(place), array)

    def state_dict(self, *, prefix: str = "") -> dict[str, Tensor]:  # type: ignore[override]
        return {prefix + name: self.get_buffer(str(place)) for place, name in enumerate(self._names)}

    def forward(self, *inputs: Any, **options: Any) -> Any:
        raise ModelError("the file holds arrays without layers: pass a new instance, as in load_model(file, Net())")


def load_model(
    path: str | PathLike[str], module: nn.Module | None = None, *, device: str | torch.device | None = None
) -> TrainedModel:
    """Return the model in a model file, or in a checkpoint or kept round of Flower or a federation. No code is run.

        model = load_model("model.safetensors")
        model.predict("new.csv")
        module = load_model("run/flower.safetensors", Net()).module

    A run from a config stores the layers of byzflow's models, and of an `nn.Sequential` of torch's usual layers. For
    another model, pass a new instance as `module`, and it gets the weights. It keeps the frozen arrays that the file
    lacks. Without it, a Flower run gives only `module.state_dict()`. `predict` needs a run from a config.
    `device` is where the model computes, as in a `Learner`. By default that is the CPU, or the device of `module`.

    Raises ModelError if the file holds no model, or needs a module, or if the sites of `client_app` had other frozen
    parameters. Raises SpecError if the device is not there, and NewerFormat if only a later byzflow reads the file.
    """
    if isinstance(module, type):
        raise ModelError(f"module is the class {module.__name__}: pass an instance of it")
    arrays, states, metadata = _read_model_or_checkpoint(Path(path))
    description = None
    if DESCRIPTION in metadata:
        formats.check_line_version(f"the description in {path}", metadata[DESCRIPTION], formats.DESCRIPTION)
        with prefix_errors_with_path(Path(path)):
            description = Description.from_json(metadata[DESCRIPTION])
            description.check()
    if module is None and LAYERS not in metadata:
        if description is not None or states:
            raise ModelError(f"{path} holds a model with code of its own: pass module=, or --model module:function")
        return TrainedModel(move_module(_NamedArrays(arrays), device), None)
    try:
        if module is None:
            module = build_layers(metadata[LAYERS])
            module.load_state_dict(split_learner_states(states, module) if states else arrays, assign=True)
        elif states:
            load_learner_states(states, module)
        elif description is not None:
            module.load_state_dict(arrays)
        else:
            load_named_arrays(arrays, module, metadata.get(FROZEN_KEY, "").split())
    except (ModelError, RuntimeError) as error:
        raise ModelError(f"{path} does not fit the model: {' '.join(str(error).split()):.300}") from None
    model = TrainedModel(move_module(module, device), description)
    model._decimal = metadata.get(DECIMAL, "")
    if model._decimal not in ("", ".", ","):
        raise ModelError(f'{path}: {DECIMAL} must be "." or ",", got {model._decimal!r:.40}: copy the file again')
    return model


def _read_model_or_checkpoint(path: Path) -> tuple[dict[str, Tensor], list[Mapping[str, Any]], dict[str, str]]:
    """Return the arrays by name, or else the learners' states with their flat models; and the metadata."""
    arrays, metadata = read_model_file(path)
    if not is_checkpoint(arrays, metadata):
        return arrays, [], metadata
    del arrays
    try:
        saved = read_state_file(path)
        with as_checkpoint_error(path):
            arrays, states = read_named_arrays(saved), select_learner_states(saved)
            metadata = {name: str(text) for name, text in saved.get("metadata", {}).items()}
    except NewerFormat:
        raise
    except CheckpointError as error:
        raise ModelError(str(error)) from None
    if not arrays and not states:
        raise ModelError(f"{path} holds no model: pass a checkpoint of Robust(checkpoint=...), or of LearnerNodes")
    return arrays, states, metadata


def detect_decimal(description: Description | None, path: Path, options: ReadOptions) -> str:
    """Return the decimal mark with which a run reads its table; "" if there is no table, or it shows no single mark."""
    if description is not None and description.columns and path.exists():
        with suppress(DataError):  # a node may leave out columns that it cannot read
            return read_raw(path, description.adapt_read_options(options))[0].decimal
    return ""


def make_metadata(module: nn.Module, description: Description, decimal: str | None = None) -> dict[str, str]:
    """Return the texts that `load_model` needs in a file, beside the weights."""
    texts = {DESCRIPTION: description.to_json().decode(), LAYERS: describe_layers(module), DECIMAL: decimal}
    return {key: text for key, text in texts.items() if text}


def read_model_file(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the arrays and the metadata of a model's file. Raises ModelError if it cannot be read, or NewerFormat."""
    from safetensors import SafetensorError, safe_open

    if path.is_dir():
        raise ModelError(f"{path} is a folder: pass one of its .safetensors files")
    try:
        with safe_open(path, framework="pt") as file:
            metadata = file.metadata() or {}
            check_model_format(path, metadata)
            return {name: file.get_tensor(name).clone() for name in file.keys()}, metadata  # noqa: SIM118
    except (OSError, SafetensorError) as error:
        raise ModelError(f"{path} cannot be read as a model: {format_error(error)}") from None


def _warn_of_far_numbers(description: Description, samples: Samples) -> None:
    columns = match_columns(description.columns, samples.columns)
    for spec in description.columns:
        if spec.kind != "number" or spec.centre is None or spec.scale is None:
            continue
        values = as_numbers(spec.name, columns[spec.name], spec.missing)
        rows = np.flatnonzero(find_far_rows(values, spec.centre, spec.scale))
        if len(rows):
            text = "column %s is far outside the training's range in %d of %d rows, first in row %d: check its unit"
            log.warning(text, spec.name, len(rows), len(values), rows[0] + 1)


def _list_moments(description: Description) -> tuple[tuple[str, float, float], ...]:
    """Return the name, the centre and the scale of the label and of each column, where they have a scale above 0."""
    parts: list[Label | Input] = [description.label, *description.columns]
    moments = []
    for part in parts:
        if part.centre is not None and part.scale:
            moments.append((part.name, part.centre, part.scale))
    return tuple(moments)


def _as_array(data: Any) -> NDArray[Any]:
    try:
        array = data.detach().cpu().numpy() if isinstance(data, Tensor) else np.asarray(data)
    except ValueError as error:
        raise DataError(f"the samples must have one shape: {format_error(error)}") from None
    if array.dtype.kind not in "biuf" or array.ndim < 2:
        raise DataError(
            f"expected an array of numbers (n, ...), or rows by column name such as [{{'age': 70}}]; "
            f"got {array.dtype} of the shape {array.shape}"
        )
    return array


def _convert_table_to_samples(data: Any, description: Description, decimal: str) -> Samples:
    """Return the samples of rows or columns. Rows without names have the columns "1", "2" and so on."""
    specs = {column.name: column for column in description.columns}

    def align(row: Mapping[Any, Any]) -> dict[str, Any]:
        return dict(zip(align_names([*map(normalize_cell, row)], [*specs]), row.values(), strict=True))

    if hasattr(data, "to_pydict"):  # of pyarrow
        data = data.to_pydict()
    elif hasattr(data, "columns"):  # of pandas or polars
        data = {name: [*data[name]] for name in data.columns}
    if _is_one_row(data):
        data = [data]
    if _is_list_of_rows(data):
        rows = []
        for row in data:
            has_known_names = row.keys() <= specs.keys()
            rows.append(row if has_known_names else align(row))
        data = _transpose_rows(rows)
    if not isinstance(data, Mapping):
        return as_table(Samples(array=_as_array(data).astype(np.float64)))
    lengths = {len(cells) for cells in data.values()}
    if len(lengths) > 1:
        raise DataError(f"the columns must have one length, got {sorted(lengths)}")
    columns = {name: _make_column([*cells], specs.get(name), decimal) for name, cells in align(data).items()}
    return Samples(columns=columns)


def _is_one_row(data: Any) -> bool:
    """Return whether a mapping holds the cells of one row, and not whole columns."""
    if not isinstance(data, Mapping):
        return False
    return any(np.ndim(cells) != 1 for cells in data.values())


def _is_list_of_rows(data: Any) -> bool:
    if not isinstance(data, Sequence) or not data:
        return False
    return all(isinstance(row, Mapping) for row in data)


def _transpose_rows(rows: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Return each column that any row has, with None for the rows that lack it."""
    columns = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        columns[name] = [row.get(name) for row in rows]
    return columns


def _make_column(cells: list[Any], spec: Input | None, decimal: str) -> Column:
    """Return a column in which each cell has the meaning that it would have alone.

    `spec` is None for a column that the model lacks. The result is `Words` for a column of words, and for any column
    with a text that is still to be parsed. Otherwise it is `Numbers`.
    """
    kind = "unused"
    words: set[str] = set()
    if spec is not None:
        kind = spec.kind
        words = set(map(fold_word, spec.words))
    cells = [_as_plain_cell(cell, words) for cell in cells]
    if spec is not None and kind == "number":
        cells = _resolve_ambiguous_cells(cells, spec.name, decimal)
    texts = list(map(_format_cell, cells))
    if kind != "word":
        numbers = _read_numbers(cells, texts)
        if numbers is not None:
            return Numbers(np.array(numbers, dtype=np.float64))
    indices: dict[str, int] = {}
    codes = []
    for text in texts:
        if text in ABSENT_TEXTS:
            codes.append(-1)
        else:
            codes.append(indices.setdefault(text, len(indices)))
    return Words(np.array(codes, dtype=np.int64), tuple(indices))


def _as_plain_cell(cell: Any, words: set[str]) -> Any:
    """Return a value of Python. A truth value becomes 0 or 1, unless it is one of the column's words."""
    if isinstance(cell, np.generic | Tensor):
        cell = cell.item()
    if isinstance(cell, bool) and fold_word(str(cell)) not in words:
        return int(cell)
    return cell


def _format_cell(cell: Any) -> str:
    return format_number(cell) if isinstance(cell, float) else str(cell).strip()


def _read_numbers(cells: Sequence[Any], texts: Sequence[str]) -> list[float] | None:
    """Return the cells with NaN for missing ones; None if any other is no number."""
    numbers = []
    for cell, text in zip(cells, texts, strict=True):
        if cell is None or text in ABSENT_TEXTS:
            numbers.append(math.nan)
        elif isinstance(cell, int | float):
            numbers.append(cell)
        else:
            return None
    return numbers


def _resolve_ambiguous_cells(cells: list[Any], name: str, decimal: str) -> list[Any]:
    """Return the cells, with a number in place of each text whose mark may be of thousands or of a fraction.

    `decimal`, the mark of the training, decides. If it is "", then "22.161" is a fraction, and "22,161" stays a text.
    Other cells are unchanged. The first replaced cell gets a warning, unless its point is known to mark a fraction.
    """
    parsed = {cell: parse_number(normalize_cell(cell)) for cell in cells if isinstance(cell, str)}
    numbers = {cell: number for cell, number in parsed.items() if number}
    marks = (".", ",") if decimal else (".",)
    thousands = "." if decimal == "," else ","
    values = {cell: number.resolve(thousands) for cell, number in numbers.items() if number.ambiguous in marks}
    shown_marks = "".join({number.decimal for number in numbers.values()})
    is_decimal_point = (decimal or shown_marks) == "."
    for cell, value in values.items():
        if not is_decimal_point or "," in cell:
            log.warning("in column %s, %r is read as %s: if not, pass a number", name, cell, format_number(value))
            break
    resolved = list(cells)
    for index, cell in enumerate(cells):
        if isinstance(cell, str) and cell in values:
            resolved[index] = values[cell]
    return resolved
