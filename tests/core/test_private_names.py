"""Each library's private names are used in one module only, and exist in the installed version."""

import ast
import re
import sys
from functools import cache
from importlib import import_module
from types import ModuleType

import pytest
import torch

from byzflow.common import private_names, torch_internals
from byzflow.common.private_names import PrivateNames, check_private_names, list_used_names
from byzflow.errors import ByzflowError
from tests.core.source_code import list_ast_nodes, read_sources

pytestmark = pytest.mark.medium  # they parse the whole source

INTERNALS_MODULES = (
    "byzflow.common.torch_internals",
    *(f"byzflow_{name}.internals" for name in ("lightning", "flower", "ray")),
)
STDLIB_PRIVATE_NAMES = {
    "_asdict",
    "_base_executable",
    "_codecs",
    "_current_frames",
    "_exit",
    "_fields",
    "_flag",
    "_getframe",
    "_replace",
}
OWN_PRIVATE_NAMES = {
    "byzflow.actors.conformance": {"_inside"},  # a method of its own test object
    "byzflow.actors.waiting": {"_default_executor", "_max_workers"},  # of asyncio; without them, no step passes
    "byzflow.aggregation.memory.exclusion": {"_report_server_loss"},  # of Operator; the manual documents it
    "byzflow.engine.passes.with_c.kernels": {"_kernels_"},
    "byzflow.peers.network.description_frames": {"_close_after_delivery"},  # of byzflow's SocketLink
    "byzflow.peers.network.tcp": {"_close_after_delivery"},
    "byzflow.common.blocking": {"_enter_task", "_leave_task", "_set_running_loop"},  # in asyncio's `__all__`
    "byzflow.cli.runtime.node_work": {"_format_line"},  # of a RoundReport
    "byzflow.graph.scheduler": {"_get_pool_advice", "_may_use_pool"},  # of byzflow's steps
    "byzflow_flower.grids.attacked": {"_client_pool"},  # of byzflow's LocalGrid
    "byzflow_flower.robust.waits.stragglers": {"_deliver_to_workers", "_get_attack_state"},  # of byzflow's grids
    "byzflow_flower.robust.stored.checkpoint": {"_get_attack_state", "_set_attack_state"},
    "byzflow_lightning.ddp.requeue": {"_stall_watch"},  # these three of the robust strategy
    "byzflow_lightning.ddp.callback": {"_results_key"},
    "byzflow_lightning.ddp.subclasses": {"_results_key"},
    "byzflow_lightning.reducer.faults.evidence": {  # of the FaultLog
        "_clipped_steps", "_common_failure", "_common_rejections", "_counts", "_earlier_record", "_episodes",
        "_faults", "_loaded_devices", "_loaded_exclusions", "_loaded_record", "_metric_gaps", "_places",
        "_replay_coverage", "_resumed_step", "_skip_reasons", "_suspects",
    },
    "byzflow.learning.image_files": {"_reconstruct"},  # stands in CIFAR-10's files
    "byzflow.config.build": {"_examples"},
    "byzflow.federation.processes.process_roles": {"_examples"},
    "byzflow.federation.federation": {"_describe_resumed"},  # of Checkpoint
    "byzflow.federation.setup": {"_examples"},
    "byzflow.learning.readers.dispatch": {"_delta_log"},  # a folder of Delta Lake
    "byzflow.aggregation.attack_extras": {"_is_mirrored_on_updates", "_round_is_counter"},  # of Attack
    "byzflow.topology.named": {"_edges"},
    "byzflow_gossip.steps.peers": {"_weigh_models"},  # of ClampedGossip
    "byzflow_gossip.steps.directions": {"_get_coordinates"},  # these three of Neighbourhood
    "byzflow_gossip.steps.drift": {"_get_coordinates"},
    "byzflow_gossip.steps.gross_faults": {"_get_coordinates"},
    "byzflow_aggregators.auto.steps.validation": {"_can_write_model"},  # of ArrayPasses
    "byzflow_compat.byzpy.actors": {"_kind", "_methods", "_number", "_owns"},  # of byzflow's ActorRef
    # Methods that users write, and the parts of the adapter's handles and federations
    "byzflow_compat.red.federations": {
        "_setup_train", "_train", "_backend", "_end_worker", "_expect_programs", "_lost", "_placement", "_ray_demands",
        "_scheme",
    },
    "byzflow_compat.red.placement": {"_count_cluster_cpus", "_release_group", "_reserve_group"},  # of RayBackend
    "byzflow_compat.red.worker_side": {"_train"},
    "byzflow_compat.red.nodes": {"_end_program"},
    "byzflow_compat.red.remote_handle": {"_setup_train", "_train", "_continue_without", "_is_closed", "_record_death"},
    "byzflow_lightning.ddp.scores.metrics": {"_epoch_end"},  # the end of the names of hooks
    "byzflow_lightning.watch.rank_watch": {"_parameters"},  # its own, which a copy leaves out
    "byzflow_lightning.reducer.robust_reducer": {"_aggregate_in"},  # a key of its pickles
    "byzflow_lightning.attacks.buckets": {"_wrap_reduction"},  # of RobustReducer
    "byzflow_lightning.attacks.ddp": {"_failures", "_trigger_state"},  # of the robust strategy, and of its pickles
    # Of byzflow's RobustReducer, and of its audit
    "byzflow_lightning.ddp.fetching": {"_rule"},
    "byzflow_lightning.ddp.strategy": {"_rule", "_step_ending", "_wrap_reduction"},
    "byzflow_lightning.ddp.failures.failed_steps": {"_rank_status"},
    "byzflow_lightning.reducer.faults.fault_log": {"_excuses", "_padded_rejections", "_padded_steps"},
    "byzflow_lightning.reducer.faults.reduction_monitor": {"_excuses"},
}  # fmt: skip


def is_private(name):
    return re.fullmatch(r"_[A-Za-z]\w*", name) is not None


@cache
def parse_private_names(code):
    """Return the private names that code defines, those that it uses on `self`, and those that it uses otherwise."""
    nodes, defined, on_self, elsewhere = list_ast_nodes(code), set(), set(), set()
    suffixes = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values[1:]}
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                defined.add(name)
            case ast.Name(id=name, ctx=ast.Store()):
                defined.add(name)
            case ast.Attribute(value=ast.Name(id="self" | "cls") | ast.Call(func=ast.Name(id="super")), attr=name):
                (defined if isinstance(node.ctx, ast.Store) else on_self).add(name)
            case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
                elsewhere.add(name)
            case ast.Import() | ast.ImportFrom() if not getattr(node, "module", "").startswith("byzflow"):
                paths = [getattr(node, "module", ""), *(alias.name for alias in node.names)]
                elsewhere.update(".".join(paths).split("."))
            case ast.Constant(value=str(text)) if node not in suffixes and re.fullmatch(r"[\w.:]+", text):
                elsewhere.update(re.split("[.:]", text))
    return [set(filter(is_private, names)) for names in (defined, on_self, elsewhere)]


def find_foreign_names(sources, modules):
    """Return the private names that a module uses and does not define. Those on `self` may come from any base."""
    own_names = set().union(
        *(parse_private_names(code)[0] for module, code in sources.items() if module not in INTERNALS_MODULES)
    )
    listed = set().union(*(parse_private_names(sources[internals_module])[2] for internals_module in INTERNALS_MODULES))
    foreign = {}
    for module in modules:
        defined, on_self, elsewhere = parse_private_names(sources[module])
        known = (defined - listed) | STDLIB_PRIVATE_NAMES | OWN_PRIVATE_NAMES.get(module, set())
        if names := (on_self - own_names) | (elsewhere - known):
            foreign[module] = names
    return foreign


def list_private_name_entries(internals_module):
    internals = import_module(internals_module)
    if internals_module != "byzflow_lightning.internals":
        return list(internals.PRIVATE_NAMES)
    packages = import_module("byzflow_lightning.packages").INSTALLED_PACKAGES
    return [*internals.TORCHMETRICS_NAMES, *(e for name in packages for e in internals.list_private_names(name))]


@pytest.mark.timeout(300)  # it parses the whole source, also for the tests after it
def test_no_other_file_uses_a_private_name_of_a_library():
    sources = read_sources()
    upgrades = {module for module in sources if ".upgrade" in module}  # they name old parts
    assert find_foreign_names(sources, sources.keys() - set(INTERNALS_MODULES) - upgrades) == {}


@pytest.mark.parametrize(
    "code",
    [
        "self._parameters = module._parameters",  # byzflow has attributes of this name too
        "trainer.fit_loop._novel = 1",
        "self._ddp_kwargs.clear()",
        "super()._configure_launcher()",
        "import torch._dynamo",
        "from ray._private import utils",
        "from torch.nn.modules.batchnorm import _NormBase",
        "getattr(tensor, '_local_tensor', None)",
        "vars(module)['_trainer']",
        "sys.modules.get('torch.distributed._composable')",
        "import_module(f'torch._C.{name}')",
        "load(model, _extra_files={})",
    ],
)
def test_a_private_name_is_found(code):
    module = "byzflow.common.text.json_text"
    assert find_foreign_names(read_sources() | {module: code}, [module])


def find_private_overrides(kind):
    """Return the private names that byzflow's classes define or assign, and that a base from a library uses too."""
    libraries = ("torch.", "lightning", "pytorch_lightning.", "torchmetrics.", "flwr.", "ray.")
    foreign = {name for base in kind.__mro__ if base.__module__.startswith(libraries) for name in list_used_names(base)}
    overrides = set()
    for base in kind.__mro__ if foreign else ():
        if base.__module__.startswith("byzflow") and base.__module__ not in INTERNALS_MODULES:
            tree = ast.parse(read_sources().get(base.__module__, ""))
            for node in ast.walk(tree):
                if isinstance(node, ast.ClassDef) and node.name == base.__name__:
                    overrides |= parse_private_names(ast.unparse(node))[0] & foreign
    return overrides


@pytest.mark.slow
def test_no_subclass_overrides_a_private_name_of_its_base():
    modules = [name for name in read_sources() if name.startswith(("byzflow_flower.", "byzflow_lightning."))]
    modules = [import_module(name.removesuffix(".__init__")) for name in modules]
    classes = {kind for module in modules for kind in vars(module).values() if isinstance(kind, type)}
    assert {kind: names for kind in classes if (names := find_private_overrides(kind))} == {}

    peers = import_module("byzflow_lightning.gossip.simulation.trainer_peer")
    assert "_parameters" in find_private_overrides(type("Clash", (peers.TrainerPeer, torch.nn.Module), {}))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # of the modules that are imported
@pytest.mark.parametrize("internals_module", INTERNALS_MODULES)
def test_the_table_has_each_name_of_its_file_and_the_library_has_them(internals_module):
    entries = list_private_name_entries(internals_module)
    listed = {name for entry in entries for name in re.split("[ .:]", f"{entry.owner} {entry.names}")}
    used = parse_private_names(read_sources()[internals_module])[2] - STDLIB_PRIVATE_NAMES
    assert used - listed <= {torch_internals.TRAINER_ATTRIBUTE}
    check_private_names(entries, imports_optional=True)


@pytest.fixture
def fake_library(monkeypatch):
    class Loop:
        def __init__(self):
            self._restarting = False

    module = ModuleType("library")
    module.__version__, module.Loop = "2.10.1+cpu", Loop
    monkeypatch.setitem(sys.modules, "library", module)
    private_names._check_entry.cache_clear()


def test_names_of_instances_and_of_later_versions_pass(fake_library):
    check_private_names([PrivateNames("library:Loop", "_restarting"), PrivateNames("library", "_new", since=(2, 11))])
    check_private_names([PrivateNames("library.unused", "_name", is_optional=True)])


@pytest.mark.parametrize(
    ("entry", "missing"),
    [
        (PrivateNames("library:Loop", "_restarting _resuming", since=(2, 9)), "library.Loop._resuming"),
        (PrivateNames("library:_Loop", "_restarting"), "library._Loop"),
        (PrivateNames("library._moved", "name"), "library._moved"),
    ],
)
def test_a_missing_name_is_one_line(fake_library, entry, missing):
    with pytest.raises(ByzflowError, match=rf"^library 2\.10\.1\+cpu has no {missing},.*upgrade byzflow.*\Z"):
        check_private_names([entry])


def create_learner():
    import_module("byzflow.learning.learner").Learner(torch.nn.Linear(2, 2), (torch.ones(4, 2), torch.ones(4).long()))


def attach_reducer():
    import_module("byzflow_lightning").RobustReducer(f=1).attach(torch.nn.Linear(2, 2))


def attach_rank_watch():
    import_module("byzflow_lightning").RankWatch().attach(torch.nn.Linear(2, 2))


def connect_ddp_strategy():
    import_module("byzflow_lightning").RobustDDPStrategy(f=1).connect(import_module("lightning").LightningModule())


def create_flower_strategy():
    import_module("byzflow_flower").Robust(None)


def restrict_ray_cluster():
    import_module("byzflow_ray.cluster").restrict_next_cluster()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "name"),
    [
        (create_learner, "torch.nn.modules.dropout._DropoutNd"),
        (attach_reducer, "torch._utils._flatten_dense_tensors"),
        (attach_rank_watch, "torch.nn.modules.batchnorm._NormBase"),
        (connect_ddp_strategy, "lightning.pytorch.strategies.launchers._MultiProcessingLauncher"),
        (create_flower_strategy, "flwr.serverapp.strategy.FedAvg"),
        (restrict_ray_cluster, "ray._private.ray_constants.ENABLE_RAY_CLUSTER"),
    ],
)
def test_training_does_not_start_without_a_name(start, name, monkeypatch):
    for module in ("byzflow_lightning.ddp.strategy", "byzflow_flower.robust.strategy"):
        import_module(module)  # while the name is there
    monkeypatch.delattr(name)
    private_names._check_entry.cache_clear()
    with pytest.raises(ByzflowError, match=re.escape(name)):
        start()
