"""Trace wrong outputs to the client that taught them, and take its share out of a model. It is experimental."""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.array_host.sent_updates import SINGLE
from byzflow.aggregation.arrays.state_dicts import Leaf, copy_array, read_arrays, restore_containers
from byzflow.aggregation.contributions import SHARED, Client, Sums, Vector, flatten_array
from byzflow.aggregation.round.receiver import CONTRIBUTIONS
from byzflow.aggregation.state import as_checkpoint_error, load_state
from byzflow.checkpoints.exclusions import EXCLUDED, describe_exclusions
from byzflow.checkpoints.global_model import GLOBAL_MODEL_FILE, has_unsaved_model
from byzflow.checkpoints.rewind import write_folder
from byzflow.checkpoints.run_folder import FLOWER_FILE, read_exclusions
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ArgumentError, CheckpointError, DataError, ModelError, sanitize_line
from byzflow.gram import Floats

__all__ = ["Contributions", "Trace", "load_contributions", "remove_from_checkpoint"]

MIN_ORDINARY = 100  # with 50 samples, twice as many healthy clients were named as with 200
REMOVED_SHARES = 2  # backdoors survived the removal of a single share
MIN_PUSH_RATIO = 2
# A mean over a sentence's tokens hides their largest rise, but not their mean loss. So a push must also exceed this
# part of that loss. It is a precaution: it changed no name in the benchmark.
MIN_PUSH_PER_LOSS = 0.25
MAX_LISTED_CLIENTS = 10
CAVEATS = (
    "A name is only a lead: check that client's data.",
    "A result without a name proves no innocence.",
    "Removal weakens an effect, and erases no data.",
)


@dataclass(frozen=True)
class Trace:
    """The result of `Contributions.trace`, which prints as a table. The client with the largest push comes first.

    Attributes
    ----------
    named : the client on which the wrong outputs depend unusually much, or None.
    pushes : how much the mean loss of the wrong outputs rises without each client's share.
    leads : that push, minus the largest rise on an ordinary sample, or a quarter of their mean loss if that is more.
    names : the site's name for each node id that has one.
    rounds : the number of rounds in the sums.
    """

    named: Client | None
    pushes: Mapping[Client, float]
    leads: Mapping[Client, float]
    names: Mapping[Client, str]
    rounds: int

    def to_dict(self) -> dict[str, Any]:
        """Return the result as plain data for JSON."""
        return asdict(self) | {"caveats": list(CAVEATS)}

    def __str__(self) -> str:
        labels = {client: self._label(client) for client in list(self.pushes)[:MAX_LISTED_CLIENTS]}
        width = max(map(len, ["client", *labels.values()]))
        named = "nobody" if self.named is None else self._label(self.named)
        lines = [f"Named: {named}, from {self.rounds} rounds of {len(self.pushes)} clients"]
        lines.append(f"{'client':{width}} {'push':>10} {'lead':>10}")
        for client, label in labels.items():
            lines.append(f"{label:{width}} {self.pushes[client]:10.3g} {self.leads[client]:10.3g}")
        return "\n".join([*lines, *CAVEATS])

    def _label(self, client: Client) -> str:
        return sanitize_line(f"{self.names[client]} ({client})" if client in self.names else str(client))


def _choose_named(pushes: Mapping[Client, float], leads: Mapping[Client, float]) -> Client | None:
    """Return the client with the largest lead, if that is positive and its push stands out."""
    first = max(leads, key=leads.__getitem__)
    others = sorted(push for client, push in pushes.items() if client != first and push > 0)
    del others[-1:]  # the runner-up may be an accomplice
    stands_out = pushes[first] > MIN_PUSH_RATIO * sum(others) / max(len(others), 1)
    return first if leads[first] > 0 and stands_out else None


class Contributions:
    """What each client has added to a model: `contributions` of a server, or the result of `load_contributions`.

    Each number's net change is divided among the clients whose updates pushed it that way. That is a client's share.
    Keep the sums as secret as the updates: they suffice to craft samples that frame a site.

    Both methods take the latest model as `arrays`: a state dict, a list of arrays, or Flower's `ArrayRecord`. They
    change neither it nor the sums. Arrays that no round has changed, and buffers, stay as they are.
    """

    def __init__(self, sums: Sums | None) -> None:
        if sums is None:
            raise AttributeError("this run keeps no contributions: pass contributions=True before training")
        self._sums = sums

    def trace(self, loss: Callable[[Any, Any], Any], arrays: Any, wrong: Any, ordinary: Any) -> Trace:
        """Rank the clients by how much the model owes them some wrong outputs.

        Parameters
        ----------
        loss : `loss(arrays, samples)` returns one loss for each sample, without dropout. It gets models in the form of
            `arrays`, and is called twice for each client, without gradients.
        wrong : about five inputs that show one fault, each with the model's wrong output as its target.
        ordinary : about 200 samples of the same form, and at least 100, with their right targets. For a language
            model, a wrong sample is a prompt and one next token. An ordinary one may also be a whole sentence.
        """
        shares = _Shares(self._sums, arrays)
        wrong_losses = _measure(loss, shares.subtract([], 0), wrong)
        ordinary_losses = _measure(loss, shares.subtract([], 0), ordinary)
        if len(ordinary_losses) < MIN_ORDINARY:
            raise DataError(f"trace needs {MIN_ORDINARY} ordinary samples, got {len(ordinary_losses)}: pass about 200")
        min_push = MIN_PUSH_PER_LOSS * float(ordinary_losses.mean())
        pushes = {}
        leads = {}
        try:
            for client in self._sums.by_client:
                without = shares.subtract([client], 1)
                pushes[client] = float((_measure(loss, without, wrong) - wrong_losses).mean())
                largest_rise = float((_measure(loss, without, ordinary) - ordinary_losses).max())
                leads[client] = pushes[client] - max(largest_rise, min_push)
        finally:  # it also gives a module that the loss loads its own model back
            repeated = _measure(loss, shares.subtract([], 0), wrong)
        if not np.allclose(repeated, wrong_losses, rtol=1e-3):
            raise DataError("loss gave two results for the same model and samples: call eval() on the module")
        if not any(pushes.values()):
            raise DataError("loss gave one result for all models: compute it with its first argument, the arrays")
        named = _choose_named(pushes, leads)
        order = sorted(pushes, key=pushes.__getitem__, reverse=True)
        return Trace(
            None if named == SHARED else named,
            {client: pushes[client] for client in order},
            {client: leads[client] for client in order},
            {client: name for client, name in self._sums.names.items() if client in pushes},
            self._sums.rounds,
        )

    def remove(self, arrays: Any, clients: Collection[Client | None]) -> Any:
        """Return a copy of the model, minus twice the share of these clients, which are ids or names.

        Train on without them for about ten rounds, and then test the fault again. This erases no data.
        """
        ids = _find_clients(self._sums, clients)
        return _Shares(self._sums, arrays, copies_all=True).subtract(ids, REMOVED_SHARES)


def load_contributions(checkpoint: str | Path) -> Contributions:
    """Return the contributions in the folder `checkpoint` of a `Robust`, or in a file of its `save_state`.

    They belong to the folder's `global_model.safetensors`. Raises CheckpointError if the run has kept none, or if that
    file is not the model of the checkpoint.
    """
    path = Path(checkpoint)
    file = path / FLOWER_FILE if path.is_dir() else path
    return Contributions(_read_sums(_load_checkpoint(file) if path.is_dir() else load_state(file), file))


def remove_from_checkpoint(
    checkpoint: str | Path, clients: Collection[Client | None], to: str | Path
) -> dict[str, Any]:
    """Make the new folder `to`, which resumes the run with the model of `Contributions.remove`.

    Return the arguments of `Robust` that do so without these clients: `checkpoint`, `exclude_nodes` and
    `contributions`. Stop the server first. No existing file changes. The new folder lacks these clients' sums, and the
    kept rounds of the trained model, so neither a second removal nor a rollback can spoil it.

    It is for a site at fault. Whoever has the models before and after the removal can compute that site's share.
    """
    file = Path(checkpoint).absolute() / FLOWER_FILE
    saved = _load_checkpoint(file)
    sums = _read_sums(saved, file)
    nodes = _find_clients(sums, clients)
    with as_checkpoint_error(file):
        cleaned = Contributions(sums).remove(saved["model"], nodes)
        replacements = {_identify_array(array): cleaned[name] for name, array in reversed(saved["model"].items())}
        saved["strategy"] = _replace_copies(saved["strategy"], replacements)
        saved["model"] = cleaned
        sums.by_client = {client: total for client, total in sums.by_client.items() if client not in nodes}
        saved["kept"]["memory"][CONTRIBUTIONS] = sums.state_dict()
        names = {str(client): name for client, name in sums.names.items()}
        saved[EXCLUDED] = read_exclusions(saved) | describe_exclusions(map(str, nodes), names)
    write_folder(file, saved, Path(to).absolute(), last_kept=0)
    return {"checkpoint": str(to), "exclude_nodes": list(map(int, saved[EXCLUDED])), "contributions": True}


def _load_checkpoint(file: Path) -> dict[str, Any]:
    saved = load_state(file)
    with as_checkpoint_error(file):
        if has_unsaved_model(file, saved):
            raise CheckpointError(
                f"{file} ends after round {saved['rounds']}, and {GLOBAL_MODEL_FILE} has another model, as after a "
                "full disk: resume the run to repeat the unsaved rounds, or move that file away to go on without them"
            )
    return saved


def _read_sums(saved: Mapping[str, Any], file: Path) -> Sums:
    with as_checkpoint_error(file):
        memory = saved["kept"]["memory"] if "kept" in saved else saved
        if CONTRIBUTIONS not in memory:
            raise CheckpointError(f"{file} has no contributions: a run needs contributions=True while it trains")
        return Sums(memory[CONTRIBUTIONS])


def _replace_copies(value: Any, replacements: Mapping[object, Any]) -> Any:
    """Return a strategy's saved attributes with the cleaned arrays. From its own copy, it would undo the removal."""
    if isinstance(value, dict):
        return type(value)({key: _replace_copies(child, replacements) for key, child in value.items()})
    if isinstance(value, np.ndarray | Tensor) and (cleaned := replacements.get(_identify_array(value))) is not None:
        return torch.tensor(cleaned).to(value) if isinstance(value, Tensor) else cleaned
    return value


def _identify_array(array: Leaf) -> object:
    """Return a key that arrays with equal values share, whatever their types."""
    values = array.double().numpy() if isinstance(array, Tensor) else array
    return values.shape, hashlib.sha256(np.add(values.ravel(), 0.0, dtype=np.float64).data).digest()  # -0 becomes 0


def _find_clients(sums: Sums, clients: Collection[Client | None]) -> list[Client]:
    """Return the ids of these clients, each once. Raises ArgumentError for one without a sum of its own."""
    if not isinstance(clients, Collection) or isinstance(clients, str) or not len(clients):
        raise ArgumentError(f"clients must be a list, such as [result.named], got {clients!r:.80}")
    own = [client for client in sums.by_client if client != SHARED]
    found = []
    for client in clients:
        matches = [other for other in own if other == client]
        matches = matches or [other for other in own if sums.names.get(other, str(other)) == client]
        if not matches:
            known = join_names([repr(sums.names.get(other, other)) for other in own], MAX_LISTED_CLIENTS)
            problem = "the trace has named nobody" if client is None else f"{client!r:.80} has no sum of its own"
            raise ArgumentError(f"{problem}: choose among the clients {known}")
        found += matches
    return list(dict.fromkeys(found))


class _Shares:
    """The clients' shares in one model. Unlike the sums, they add up to its change under server momentum too."""

    def __init__(self, sums: Sums, model: Any, copies_all: bool = False) -> None:
        if not (sums.shapes and sums.by_client):
            raise ModelError("the contributions are empty, because no round has changed the model: train first")
        self._sums = sums
        self._template = model
        self._is_single = isinstance(model, Tensor | np.ndarray)
        if not self._is_single and not isinstance(model, Mapping | list | tuple):
            raise ArgumentError(f"arrays must be a model such as net.state_dict(), got {type(model).__name__}")
        arrays = {SINGLE: model} if self._is_single else read_arrays(0, model)
        for name, shape in sums.shapes.items():
            if name not in arrays or tuple(arrays[name].shape) != shape:
                raise ModelError(f"arrays lacks {name!r} of shape {shape}: pass the model of this run, in its form")
        places = sums.locate_arrays()
        leaders = {name: sums.ties.get(name, name) for name in arrays}
        self._places = {name: places[leader] for name, leader in leaders.items() if leader in places}
        # A loss may load models into the module that holds these arrays.
        self._arrays = arrays | {name: copy_array(arrays[name]) for name in (arrays if copies_all else self._places)}
        with np.errstate(invalid="ignore"):  # a mask has Inf
            net = np.concatenate([flatten_array(arrays[name]) for name in places]) - sums.start
        self._net = np.nan_to_num(net, posinf=0, neginf=0)
        self._total = self._add_pushes(sums.by_client)

    def subtract(self, clients: Iterable[Client], times: float) -> Any:
        """Return the model minus so many times the share of these clients."""
        pushes = self._add_pushes(clients)
        change = times * self._net * np.divide(pushes, self._total, out=pushes, where=self._total > 0)
        arrays = self._arrays | {name: _subtract(self._arrays[name], change[at]) for name, at in self._places.items()}
        return arrays[SINGLE] if self._is_single else restore_containers(self._template, arrays)

    def _add_pushes(self, clients: Iterable[Client]) -> Vector:
        """Return how far these clients have pushed each number in the direction of its net change."""
        directions = np.sign(self._net)
        total = np.zeros_like(self._net)
        for client in clients:
            total += np.maximum(self._sums.by_client[client] * directions, 0)
        return total


def _subtract(array: Leaf, change: Vector) -> Leaf:
    change = change.reshape(array.shape)
    if isinstance(array, Tensor):
        return (array - torch.from_numpy(change).to(array.device)).to(array.dtype)
    return np.asarray(array - change, array.dtype)


def _measure(loss: Callable[[Any, Any], Any], model: Any, samples: Any) -> Floats:
    with torch.no_grad():
        result = loss(model, samples)
    losses = result.detach().cpu().double().numpy() if isinstance(result, Tensor) else np.array(result, np.float64)
    if losses.ndim != 1 or not len(losses):
        remedy = 'pass samples, and use reduction="none"'
        raise DataError(f"loss must return one number for each sample, got shape {losses.shape}: {remedy}")
    if not np.isfinite(losses).all():
        raise DataError("loss must return finite numbers, got NaN or Inf: check the samples and the model")
    return losses
