"""The converters for pickled learners."""

from byzflow.learning.model_vector import KIND_ORDER
from byzflow.learning.task import CLASSIFICATION
from byzflow.upgrade.states import Converter, State, make_converter


def convert_learner(learner: object, state: State) -> State:
    """0.1 had no task, and kept less about the model."""
    if "task" in state:
        return state
    trainable = state["model"].trainable
    added = {"task": CLASSIFICATION, "device": trainable.device, "last_batch": None, "_uses_rng": state["_draws"]}
    added["_trained_parameters"] = [tensor for tensor in state["module"].parameters() if tensor.requires_grad]
    added["_frozen"] = None if bool(trainable.all()) else ~trainable
    return added | state


def convert_model_vector(vector: object, state: State) -> State:
    kinds = KIND_ORDER[:2] if state["buffers"] == "mix" else KIND_ORDER[:1]
    return make_converter({"_places": "_locations"}, _shared_kinds=kinds)(vector, state)


CONVERTERS: dict[str, Converter] = {
    "byzflow.learning.learner.Learner": convert_learner,
    "byzflow.learning.model_vector.ModelVector": convert_model_vector,
}
