"""The attacks that come with byzflow. Functions for attacks on data are in `poisoned_data`."""

# ruff: noqa: F401

from byzflow.hookspecs import hookimpl
from byzflow.operators import Attack
from byzflow_attacks.adaptive_backdoor import AdaptiveBackdoor
from byzflow_attacks.alie import ALIE
from byzflow_attacks.anti_cge import AntiCGE
from byzflow_attacks.backdoor import Backdoor
from byzflow_attacks.concentrated import OneAnswer, SmallArrays
from byzflow_attacks.constants import Huge, Inf, NaN, Zero
from byzflow_attacks.covert_push import CovertPush
from byzflow_attacks.dissensus import Dissensus, Isolation
from byzflow_attacks.fang import FangKrum, FangTrimmedMean
from byzflow_attacks.gaussian import Gaussian
from byzflow_attacks.hide_in_noise import HideInNoise
from byzflow_attacks.ipm import IPM
from byzflow_attacks.mimic import Mimic, MimicAdaptive
from byzflow_attacks.min_max import MinMax, MinSum
from byzflow_attacks.model_replacement import ModelReplacement
from byzflow_attacks.neurotoxin import Neurotoxin
from byzflow_attacks.opt_mixture import OptMixture
from byzflow_attacks.optimal import OptALIE, OptIPM
from byzflow_attacks.partial import BitFlip, PartialDrop
from byzflow_attacks.poisoned_fl import PoisonedFL
from byzflow_attacks.reverse import Reverse, ZeroSum
from byzflow_attacks.rop import ROP
from byzflow_attacks.shape_search import ShapeSearch
from byzflow_attacks.sign_flip import SignFlip
from byzflow_attacks.sparse import SparseALIE, SparseIPM
from byzflow_attacks.spectral import Spectral
from byzflow_attacks.tailored import DynOpt, HiddenVulnerability
from byzflow_attacks.undo import UndoProgress, UndoSite
from byzflow_attacks.wrappers import Mixture, Sampled, Switching


@hookimpl
def byzflow_attacks() -> list[type[Attack]]:
    """Return the attacks that this module imports."""
    classes = (value for value in globals().values() if isinstance(value, type))
    return [cls for cls in classes if issubclass(cls, Attack) and cls is not Attack]
