"""Loops without a framework: byzflow.aggregate and Federation."""

import torch

import byzflow
from byzflow import AttackNode, Federation, LearnerNode
from byzflow.errors import NonFiniteRows
from byzflow.federation import Rounds

from .tools import program

ROWS = torch.tensor([[1.0, 0.5], [1.4, 0.1], [0.7, 0.9], [1.1, 0.2], [2.1, 1.3], [0.2, -0.6], [-30.0, 20.0]])
AGGREGATORS = ("mean", "median", "trimmed_mean", "krum", "multi_krum", "cge", "meamed", "mda", "caf", "arc | caf")
MIXTURES = ("nnm | trimmed_mean", "arc | mean")
TARGETS = (1.0, 2.3, 4.9, 11.0)


@program
def aggregators_with_their_defaults():
    return {name: byzflow.aggregate(name, ROWS, f=1) for name in (*AGGREGATORS, *MIXTURES)} | {
        "median of an even number": byzflow.aggregate("median", ROWS[:6]),
        "weights": byzflow.parse("multi_krum", f=2).explain(ROWS).weights,
    }


@program
def attacks_with_their_defaults():
    return {name: byzflow.attack(name, ROWS[:6], f=3) for name in ("sign_flip", "ipm", "alie", "mimic")}


@program
def rows_with_nan_are_rejected():
    rows = torch.tensor([[1.0], [2.0], [torch.nan], [50.0], [90.0]])
    try:
        strict = byzflow.aggregate("mean", rows, nonfinite="raise")
    except NonFiniteRows:
        strict = "NonFiniteRows"
    return {
        "default": byzflow.aggregate("trimmed_mean", rows, f=1),
        "vote": byzflow.aggregate("trimmed_mean", rows, f=2, nonfinite="vote"),
        "None": byzflow.aggregate("median", [rows[1], None, rows[3]], f=1, nonfinite="vote"),
        "raise": strict,
    }


@program
def buffers_of_state_dicts_are_medians():
    models = [
        {"w": torch.tensor([k]), "bn.running_mean": torch.tensor([k]), "bn.num_batches_tracked": torch.tensor(int(k))}
        for k in (1.0, 2.0, 4.0, 9.0)
    ]
    return {
        "default": byzflow.aggregate("cge", models, f=1),
        "no buffers": byzflow.aggregate("cge", models, f=1, buffer_names=()),
    }


@program
def state_goes_from_call_to_call():
    figures = {}
    for name in ("momentum | median", "momentum(beta=0.5) | mean", "centered_clipping(tau=1)"):
        aggregator, state, figures[name] = byzflow.parse(name), {}, []
        for step in range(3):
            outcome = aggregator.explain(ROWS + step, **state)
            state = outcome.state
            figures[name].append(outcome.value)
    return figures


def make_nodes(targets=TARGETS, **settings):
    """Return nodes with the loss (w - target)**2 / 2, from w = 0."""
    nodes = []
    for target in targets:
        module = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(module.weight)
        data = torch.ones(4, 1), torch.full((4, 1), target)
        nodes.append(LearnerNode(module, data, loss=lambda out, y: (out - y).square().mean() / 2, **settings))
    return nodes


def train(nodes, *arguments, attackers=(), count=2, **options):
    history = Federation([*nodes, *attackers], *arguments, **options).train(rounds=count)
    return {"w": [node.learner.module.weight.item() for node in nodes], "votes": history[-1].votes}


@program
def star_exchanges_gradients_or_updates():
    return {
        "mean": train(make_nodes(), "star", "mean"),
        "f=1": train(make_nodes(), f=1),
        "f=1, gradients": train(make_nodes(), f=1, exchange="gradients"),
        "mean with an attacker": train(make_nodes(), "star", "mean", attackers=[AttackNode("sign_flip")]),
        "weights": train(make_nodes(), "star", "mean", rounds=Rounds(weights={0: 5.0})),
    }


@program
def nodes_use_their_step_settings():
    gradients = {"momentum": 0.5, "worker_momentum": 0.5, "weight_decay": 0.5}
    updates = {"momentum": 0.5, "local_steps": 2, "prox_mu": 2.0, "server_lr": 0.5, "server_momentum": 0.5}
    return {
        f"{exchange}, {name}": train(make_nodes(TARGETS[:2], **{name: value}), "star", "mean", exchange=exchange)["w"]
        for exchange, settings in (("gradients", gradients), ("updates", updates))
        for name, value in settings.items()
    }


@program
def broken_nodes_vote_for_no_change():
    return {
        "enough are left": train(make_nodes(TARGETS[:3]), "star", "median", 1, attackers=[AttackNode("inf")]),
        "too few are left": train(make_nodes(TARGETS[:2]), "star", "median", 1, attackers=[AttackNode("inf")]),
    }


@program
def peers_step_and_then_mix():
    return {
        "ring": train(make_nodes(), "ring", "mean"),
        "local steps": train(make_nodes(local_steps=3), "ring", "mean"),
        "default": train(make_nodes(), "mesh", f=1, attackers=[AttackNode("sign_flip(scale=9)")]),
    }


@program
def bounded_mean_limits_the_pull():
    def weigh(spec, rows, **extras):
        return byzflow.parse(spec, f=1).explain(rows, **extras).weights

    pulling, opposed = (torch.cat([ROWS[:6], torch.tensor([row])]) for row in ([-1.5, 4.0], [-2.0, -1.0]))
    return {
        "in peace": weigh("bounded_mean", ROWS[:4]),
        "too long": weigh("bounded_mean", ROWS),
        "pulls": weigh("bounded_mean", pulling),
        "opposes": weigh("bounded_mean", opposed),
        "wide limits": weigh("bounded_mean(max_pull=9, max_opposition=9)", opposed),
        "sizes are cut": weigh("bounded_mean", ROWS[:5], sample_weights=torch.tensor([2.0, 3, 3, 4, 10])),
        "value": byzflow.aggregate("bounded_mean", ROWS, f=2),
    }


@program
def declared_sizes_are_weights():
    return train(make_nodes(), "star", "bounded_mean", 1, rounds=Rounds(sizes={0: 10, 1: 20, 2: 30, 3: 20}))


@program
def loss_selection_advances_on_request():
    specs = ("loss_selection", "loss_selection(progress=true)")
    return {spec: byzflow.aggregate(spec, ROWS, server_loss=torch.linalg.vector_norm) for spec in specs}


@program
def opt_mixture_moves_the_result_from_its_target():
    honest = ROWS[:6]
    attackers = byzflow.attack("opt_mixture", honest, f=2, against="bounded_mean")
    result, mean = byzflow.aggregate("bounded_mean", torch.cat([honest, attackers]), f=2), honest.mean(0)
    return {  # the search may end elsewhere on another processor, so its vector is no figure
        "all send the same": torch.equal(*attackers),
        "is farther than the mean": (result - 3 * mean).norm() > 1.1 * (2 * mean).norm(),
    }


@program
def a_spec_names_the_definition_of_another_library():
    specs = ("krum", "krum(preset=byzfl)", "multi_krum", "multi_krum(preset=byzfl)", "centered_clipping(preset=byzfl)")
    return {spec: byzflow.aggregate(spec, ROWS, f=2) for spec in specs}


@program
def zero_updates_make_a_suspect_only_without_earlier_training():
    server = byzflow.RobustServer("median", f=2)
    generator = torch.Generator().manual_seed(0)
    for number in range(8):
        updates = 1 + 0.3 * torch.randn(7, 40, generator=generator)
        updates[: 1 + (number > 2)] = 0
        server.aggregate(dict(enumerate(updates)), start=0)
    return {entry.participant: entry.kind for entry in byzflow.make_verdict(server).entries}


@program
def auto_keeps_a_pruned_weight_and_a_named_rule_clips_it():
    models = {site: torch.tensor([0.0, 1.0 + site**2]) for site in range(5)}
    servers = byzflow.RobustServer(f=1), byzflow.RobustServer("screened_mean", f=1)
    return [server.aggregate(models, start=torch.ones(2)).value for server in servers]
