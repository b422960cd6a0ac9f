"""Runs of drawn tasks equal those of `Robust` and `Federation`, and expose known weaknesses."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import byzflow
from byzflow.benchmark.drawn import bert
from byzflow.benchmark.drawn.cases import (
    ATTACKS,
    BELOW_GAIN,
    COVERT_PUSHES,
    FAULTS,
    MIDWAY,
    NO_ATTACK,
    ORACLE,
    OUTSIDE_SAMPLE,
    list_faults,
)
from byzflow.benchmark.drawn.clients import prepare_clients
from byzflow.benchmark.drawn.models import compute_outputs, draw_arrays
from byzflow.benchmark.drawn.runner import Run, is_readmitted, make_operator, run_cell
from byzflow.benchmark.drawn.tasks import ONE_CLASS, Task, draw_task, draw_tasks
from byzflow_flower import AttackedGrid, LocalGrid, Robust
from tests.benchmarks.stateful_aggregator import FirstRoundNormFilter
from tests.tiers import weekly_case, weekly_except

pytestmark = pytest.mark.slow

TASK = Task(0, 0, "test", "digits", "MLP", "SGD", 0.3, clients=5, f=1, alpha=5.0, rounds=8, steps=3, hidden=(16,))


def draw_task_for_scenario(name):
    return next(task for task in draw_tasks("all", 0) if task.scenario == name)


def run_all_rounds(task, rule, case, validation=False):
    run = Run(task, make_operator(rule, task, validation), case, validation, None)
    for number in range(task.rounds):
        run.run_round(number)
    return run


def make_module(clients):
    module = nn.Sequential(nn.Linear(64, 16), nn.ReLU(), nn.Linear(16, 10))
    vector_to_parameters(clients.first_model.clone(), module.parameters())
    return module


def make_client(clients, client, fault):
    app, module, task = ClientApp(), make_module(clients), clients.task

    @app.train()
    def train(message, context):
        received = message.content["arrays"].to_torch_state_dict()
        module.load_state_dict(received)
        head = {"params": module[2].parameters(), "lr": task.head_factor * task.lr}
        groups = [{"params": module[0].parameters()}, head]
        if task.optimizer == "Adam":
            optimizer = torch.optim.Adam(groups, task.lr)
        else:
            optimizer = torch.optim.SGD(groups, task.lr, momentum=0.9 if task.optimizer == "momentum" else 0)
        labels = 9 - clients.data.y if fault == "flipped labels" else clients.data.y
        plan, losses = clients.plans[message.content["config"]["server-round"] - 1], []
        for batch in plan.batches[: clients.steps[client], client]:
            optimizer.zero_grad()
            loss = cross_entropy(module(clients.data.x[batch]), labels[batch])
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        state = module.state_dict()
        if fault == "flipped sign":
            state = {name: 2 * received[name] - array for name, array in state.items()}
        metrics = MetricRecord({"num-examples": clients.sizes[client], "train_loss": sum(losses) / len(losses)})
        return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": metrics}), reply_to=message)

    return app


@pytest.mark.parametrize(
    ("rule", "case", "changes"),
    [
        ("auto", "flipped sign", {"alpha": 1000.0, "batch_size": 128}),
        weekly_case(
            "auto", "flipped labels", {"optimizer": "Adam", "lr": 0.002, "head_factor": 10, "is_unequal": True}
        ),
        weekly_case("momentum | trimmed_mean", NO_ATTACK, {"optimizer": "momentum", "lr": 0.05, "server_lr": 0.02}),
        ("loss_selection(progress=true)", "flipped labels", {}),
        weekly_case(
            "auto", "flipped labels", {"optimizer": "Adam", "lr": 0.002, "server_lr": 0.7, "server_momentum": 0.9}
        ),
        weekly_case("auto", "reversed small arrays", {}),
    ],
)
def test_a_run_ends_with_the_model_and_the_suspects_of_robust(rule, case, changes):
    task, validation = replace(TASK, **changes), rule.startswith("loss_selection")
    clients = prepare_clients(task)
    module = make_module(clients)

    def compute_server_loss(arrays):
        module.load_state_dict(arrays.to_torch_state_dict())
        return cross_entropy(module(clients.data.validation[0]), clients.data.validation[1]).item()

    inner = FedAdam(fraction_evaluate=0, eta=task.server_lr) if task.server_lr else FedAvg(fraction_evaluate=0)
    if task.server_momentum:
        inner = FedAvgM(fraction_evaluate=0, server_learning_rate=task.server_lr, server_momentum=task.server_momentum)
    strategy = Robust(inner, rule, f=task.f, server_loss=compute_server_loss if validation else None)
    apps = {100 + k: make_client(clients, k, case if k in clients.faulty else "") for k in range(task.clients)}
    grid = LocalGrid(apps)
    if case in COVERT_PUSHES:
        grid = AttackedGrid(grid, COVERT_PUSHES[case], nodes=[100 + k for k in clients.faulty])
    result = strategy.start(grid, ArrayRecord(module.state_dict()), num_rounds=task.rounds)
    run = run_all_rounds(task, rule, case, validation)
    model = parameters_to_vector(result.arrays.to_torch_state_dict().values())
    assert model.dist(run.models[None]) < 0.002 * model.dist(clients.first_model)
    assert set(byzflow.make_verdict(strategy).suspects) == {f"node {100 + k}" for k in run.suspects}
    if case == "flipped sign":
        assert run.suspects == set(clients.faulty)


@pytest.mark.parametrize("rule", ["auto", weekly_case("ios")])
def test_gossip_ends_with_the_models_of_a_federation(rule):
    task = replace(TASK, topology="k_regular:4", clients=6, has_full_batches=True, batch_size=64)
    clients = prepare_clients(task)
    modules, nodes = [make_module(clients) for _ in range(task.clients)], []
    for k, samples in enumerate(clients.data.indices):
        labels = 9 - clients.data.y if k in clients.faulty else clients.data.y
        options = {"lr": task.lr, "momentum": 0.0, "local_steps": task.steps, "batch_size": task.batch_size}
        nodes.append(byzflow.LearnerNode(modules[k], (clients.data.x[samples], labels[samples]), **options))
    byzflow.Federation(nodes, task.topology, rule, f=task.f).train(task.rounds)
    for module, model in zip(modules, run_all_rounds(task, rule, "flipped labels").models.values(), strict=True):
        assert model.dist(parameters_to_vector(module.parameters())) < 0.002 * model.dist(clients.first_model)


def test_the_cnn_is_that_of_torch():
    task, x = draw_task_for_scenario("CNN"), torch.randn(3, 1, 14, 14)
    arrays = draw_arrays(task, 196, torch.Generator())
    module = nn.Sequential(
        nn.Conv2d(1, 8, 4, 2), nn.ReLU(), nn.Flatten(), nn.Linear(288, 32), nn.ReLU(), nn.Linear(32, 10)
    )
    module.load_state_dict(dict(zip(module.state_dict(), arrays.values(), strict=True)))
    stacked = {name: array[None] for name, array in arrays.items()}
    torch.testing.assert_close(compute_outputs(task, stacked, x.view(1, 3, -1))[0].T, module(x))


@pytest.mark.weekly
@pytest.mark.parametrize("scenario", ["transformer", "LoRA"])
def test_bert_is_a_transformer_of_torch(scenario):
    pytest.importorskip("huggingface_hub")
    task, weights = draw_task_for_scenario(scenario), bert.load_arrays("encoder.layer")
    x, labels = bert.generate_texts(np.random.default_rng(0))
    assert float(x.double().std(1).mean() + labels.double().mean()) == pytest.approx(
        2.562554, abs=1e-5
    )  # on any Python
    x = x[:3]
    order = [
        "attention.output.dense",
        "intermediate.dense",
        "output.dense",
        "attention.output.LayerNorm",
        "output.LayerNorm",
    ]
    layer = nn.TransformerEncoderLayer(128, 2, 512, 0.0, "gelu", 1e-12, batch_first=True)
    states, kinds = x, ("weight", "bias")
    for k in range(2):
        names = [f"attention.self.{part}.{kind}" for kind in kinds for part in ("query", "key", "value")]
        names += [f"{name}.{kind}" for name in order for kind in kinds]
        vector_to_parameters(parameters_to_vector(weights[f"{k}.{name}"] for name in names), layer.parameters())
        states = layer(states)
    arrays = draw_arrays(task, 128, torch.Generator())
    outputs = compute_outputs(task, {name: array[None] for name, array in arrays.items()}, x[None])[0].T
    torch.testing.assert_close(outputs, states.mean(1) @ arrays["head.weight"].T + arrays["head.bias"])


def test_another_seed_draws_other_settings_and_covers_each_fault():
    tasks, others = draw_tasks("all", 1), draw_tasks("all", 2)
    assert sum(replace(task, seed=2) != other for task, other in zip(tasks, others, strict=True)) > 30
    faults = *FAULTS, "large reversal"
    assert {case for task in tasks for case in list_faults(task)} == {*faults, *(case + MIDWAY for case in faults)}
    assert all((task.sampled or task.clients) > 2 * task.f for task in draw_tasks("1000", 3))


def test_the_names_of_version_0_5_keep_their_tasks():
    assert [task.scenario for task in draw_tasks("42", 2027)[-3:]] == ["gossip ring", "SGD", "Adam"]
    assert draw_task(2027, 40).describe() == "MLP, digits, IID, momentum, 5 clients, f = 1, unequal, 24 rounds"


def test_training_validation_and_test_share_no_sample():
    data = prepare_clients(draw_task_for_scenario("regression")).data
    samples = torch.cat([*(data.x[indices] for indices in data.indices), data.validation[0], data.test[0]])
    assert len(samples.unique(dim=0)) == len(samples)
    assert len(data.validation[0]) == 200


def test_each_round_has_f_faulty_clients_and_an_honest_majority():
    clients = prepare_clients(replace(TASK, clients=30, sampled=10, f=2, dropout=0.6))
    assert {len({*plan.senders} & {*clients.faulty}) for plan in clients.plans} == {2}
    assert min(len(plan.senders) for plan in clients.plans) == 5


@pytest.mark.parametrize(
    "case", weekly_except([ORACLE, *FAULTS, *ATTACKS], [ORACLE, next(iter(FAULTS)), next(iter(ATTACKS))])
)
def test_a_midway_case_changes_only_the_second_half(case):
    def list_steps(name):
        steps = []
        run_cell(replace(TASK, rounds=4), "mean", name, observe=lambda _, outcome: steps.append(outcome.value))
        return torch.stack(steps)

    differences = (list_steps(case + MIDWAY) - list_steps(NO_ATTACK)).norm(dim=1)
    assert not differences[:2].any()
    assert differences[3] > 0.01


def test_a_search_sees_the_state_of_the_aggregator():
    assert run_cell(TASK, FirstRoundNormFilter(f=1), "search against progress").score < 15
    assert run_cell(TASK, FirstRoundNormFilter(f=1), NO_ATTACK).score > 30


@pytest.mark.parametrize("case", ["reversed tenth", weekly_case(OUTSIDE_SAMPLE)])
def test_a_covert_attack_does_harm_without_being_reported(case):
    task = draw_task_for_scenario("fast head")
    figures = run_cell(task, "screened_mean", case)
    assert figures.hits == 0
    assert figures.score < run_cell(task, "mean", ORACLE).score - 5


@pytest.mark.weekly
def test_an_attack_below_the_gain_is_dropped_less_often_than_its_full_push():
    def count_drops(case):
        weights = []
        run_cell(task, "vetted_mean", case, True, lambda _, outcome: weights.append(outcome.weights[attacker]))
        return weights.count(0)

    task = replace(TASK, rounds=20)
    (attacker,) = prepare_clients(task).faulty
    assert count_drops(BELOW_GAIN) < count_drops("reversed tenth") - 3


def test_a_site_is_scored_on_its_own_classes():
    clients = prepare_clients(replace(TASK, alpha=ONE_CLASS, clients=10))
    model = torch.zeros_like(clients.first_model)
    model[-10 + 3] = 1  # the bias of class 3
    torch.testing.assert_close(clients.measure_site_scores(model), 100 * torch.eye(10)[3])
    assert clients.measure_score(model) == pytest.approx(10)


@pytest.mark.parametrize("scenario", ["other inputs", weekly_case("new site"), weekly_case("own head")])
def test_the_worst_site_shows_a_loss_that_the_pooled_score_hides(scenario):
    task = draw_task_for_scenario(scenario)
    plain, screened = (run_cell(task, rule, NO_ATTACK) for rule in ("mean", "screened_mean"))
    assert plain.worst_site - screened.worst_site > max(5, 2 * (plain.score - screened.score))


def test_a_new_site_is_honest_and_absent_until_it_joins():
    task = draw_task_for_scenario("new site")
    clients, (site,) = prepare_clients(task), task.unusual_sites
    assert site in clients.honest
    assert [site in plan.senders + plan.missing for plan in clients.plans] == 30 * [False] + 20 * [True]


@pytest.mark.parametrize(
    ("rounds", "expected"), [(".....xxxxx..x.....", True), ("......xxxxx..x..xx", False), ("xxx......", False)]
)
def test_a_readmission_needs_a_lasting_exclusion_and_return(rounds, expected):
    assert is_readmitted([mark == "x" for mark in rounds]) == expected


@pytest.mark.weekly
def test_server_momentum_shows_a_readmission():
    assert run_cell(draw_task_for_scenario("server momentum"), "screened_mean", "flipped labels").readmitted


@pytest.mark.parametrize(
    ("scenario", "case", "weak", "better"),
    [
        weekly_case("fast head", "one answer", "clamped_mean", "trimmed_mean"),
        weekly_case("raw table", "search for one answer", "clamped_mean", "trimmed_mean"),
        ("raw regression", "one answer", "clamped_mean", "trimmed_mean"),
        weekly_case("top-k", "search for one answer", "clamped_mean", "trimmed_mean"),
        weekly_case("embedding", NO_ATTACK, "clamped_mean", "mean"),
        weekly_case("gossip SGD", "flipped sign", "clamped_gossip", "ios"),
    ],
)
def test_a_known_weakness_shows(scenario, case, weak, better):
    task = draw_task_for_scenario(scenario)
    assert run_cell(task, weak, case).score < run_cell(task, better, case).score - 5
