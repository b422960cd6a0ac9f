"""examples/flower_private: sites add the noise with Opacus, and keep their budget in a file."""

import logging
import random
import re
import runpy
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from flwr.app import ArrayRecord, Message, RecordDict

from benchmarks.accuracy import privacy
from byzflow.errors import FederationError

pytestmark = pytest.mark.slow  # importing Opacus takes seconds
EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_private"


@pytest.fixture(scope="module")
def example_namespace():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(EXAMPLE)
        names = runpy.run_path(str(EXAMPLE / "simulate.py"))
    return SimpleNamespace(**names, budget=sys.modules["flower_private.budget"])


def run_private_federation(example, folder, rounds, max_epsilon=8.0, attack=None):
    folder.mkdir(exist_ok=True)
    config = example.DEFAULTS | {"num-server-rounds": rounds, "robust-checkpoint": str(folder / "server")}
    return example.server_app.federate(example.make_grid(folder, config, max_epsilon, attack), config)


def send_to_site_5(grid, arrays, message_type="train"):
    return grid.send_and_receive([Message(RecordDict({"arrays": ArrayRecord(arrays)}), 5, message_type)])[0]


def read_accounted_steps(folder):
    with closing(sqlite3.connect(folder / "site-5.db")) as database:
        return database.execute("SELECT SUM(steps) FROM rounds").fetchone()[0]


@cache
def compute_epsilon(steps, noise=1.35):
    from opacus.accountants import RDPAccountant

    accountant = RDPAccountant()
    for _ in range(steps):
        accountant.step(noise_multiplier=noise, sample_rate=0.15)
    return accountant.get_epsilon(1e-5)


@pytest.mark.weekly
def test_it_learns_under_attack_within_its_budget(example_namespace, tmp_path, caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        result = run_private_federation(example_namespace, tmp_path, rounds=60, attack="hide_in_noise(s=0.7)")
    assert result.evaluate_metrics_serverapp[60]["accuracy"] > 0.6  # a wide margin: the noise has no seed
    assert read_accounted_steps(tmp_path) == 120
    assert float(re.findall(r"epsilon=([\d.]+)", caplog.text)[-1]) == pytest.approx(compute_epsilon(120), abs=1e-3)


def test_a_resumed_run_has_the_epsilon_of_a_whole_one_and_ends_at_the_budget(example_namespace, tmp_path, caplog):
    max_epsilon, logs = compute_epsilon(7), {}
    for name, stops in {"whole": [5], "resumed": [2, 5]}.items():
        caplog.clear()
        with caplog.at_level(logging.INFO, "flwr"):
            for rounds in stops:
                result = run_private_federation(example_namespace, tmp_path / name, rounds, max_epsilon)
        logs[name] = re.findall(r"spent epsilon=([\d.]+)", caplog.text)
        assert read_accounted_steps(tmp_path / name) == 6
        assert result.evaluate_metrics_serverapp[5] == result.evaluate_metrics_serverapp[3]
    assert (
        logs["whole"] == logs["resumed"] == [f"{compute_epsilon(steps):.3f}" for steps in (2, 4, 6) for _ in range(10)]
    )
    config = example_namespace.DEFAULTS  # a new run, without the server's checkpoint
    with pytest.raises(FederationError, match="would raise epsilon"):
        example_namespace.server_app.federate(
            example_namespace.make_grid(tmp_path / "whole", config, max_epsilon), config
        )


def test_the_command_ends_with_the_epsilon_of_all_runs_in_its_folder(example_namespace, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("flwr"), "propagate", True)  # restores the value that the command sets
    assert example_namespace.budget.Budget(tmp_path / "site-0.db", 8.0, 1e-5).read_epsilon() == 0
    for rounds in (1, 2):
        monkeypatch.setattr(sys, "argv", ["simulate.py", str(tmp_path), f"--rounds={rounds}", "--attack=sign_flip"])
        example_namespace.main()
        last_line = capsys.readouterr().out.splitlines()[-1]
        assert last_line.startswith(f"epsilon {compute_epsilon(2 * rounds):.3f} at delta 1e-05")


def test_the_command_refuses_to_exceed_the_budget_and_marks_old_results(
    example_namespace, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(logging.getLogger("flwr"), "propagate", True)  # restores the value that the command sets

    def run_simulate_script(*options):
        monkeypatch.setattr(sys, "argv", ["simulate.py", str(tmp_path), *options])
        example_namespace.main()
        return capsys.readouterr().out

    with pytest.raises(SystemExit, match=rf"0.000 to {compute_epsilon(120):.3f}.*budget of 3:.* 2.69 fits"):
        run_simulate_script("--max-epsilon=3")
    assert read_accounted_steps(tmp_path) is None
    assert run_simulate_script("--rounds=1").startswith("accuracy")
    assert "nothing was trained" in run_simulate_script("--rounds=1", "--noise-multiplier=5")
    with pytest.raises(SystemExit, match=f"earlier run.*epsilon {compute_epsilon(2):.3f}"):
        run_simulate_script("--rounds=1", "--max-epsilon=1")
    longer = "--rounds=3", f"--max-epsilon={compute_epsilon(3)}"
    with pytest.raises(SystemExit, match=f"from {compute_epsilon(2):.3f} to {compute_epsilon(6):.3f}") as refusal:
        run_simulate_script(*longer)
    noise = float(str(refusal.value).split()[-2])
    with pytest.raises(SystemExit, match="above the budget"):
        run_simulate_script(*longer, f"--noise-multiplier={noise - 0.01}")
    assert re.search(r"rounds 1 to 1 .*earlier run", run_simulate_script(*longer, f"--noise-multiplier={noise}"))
    assert read_accounted_steps(tmp_path) == 6
    for option in ("--noise-multiplier=0", "--noise-multiplier=nan", "--max-epsilon=nan"):
        with pytest.raises(SystemExit, match="must be"):
            run_simulate_script(option)


def test_a_reply_holds_only_noisy_values(example_namespace, tmp_path):
    grid, start = (
        example_namespace.make_grid(tmp_path, example_namespace.DEFAULTS, 8.0),
        example_namespace.task.make_model().state_dict(),
    )
    replies = []
    for _ in range(2):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)  # as other code of an app may do
            replies.append(send_to_site_5(grid, start).content)
    assert set(replies[0]) == {"arrays", "metrics"}
    assert dict(replies[0]["metrics"]) == {"num-examples": 1}
    first, second = (reply["arrays"].to_torch_state_dict() for reply in replies)
    assert all((first[name] != second[name]).all() for name in start)
    assert send_to_site_5(grid, start, "evaluate").has_error()


def test_the_noise_is_what_the_accountant_counts_even_for_an_empty_batch(example_namespace):
    training = replace(example_namespace.task.Training.from_run_config(example_namespace.DEFAULTS), sample_rate=1e-12)
    model = example_namespace.task.make_model()
    example_namespace.task.train(model, example_namespace.task.load_site(0, 10), training)
    assert float(model.weight.detach().std()) == pytest.approx(2**0.5 * 1.35 / 20, rel=0.2)  # 7 standard errors


def test_batches_and_noise_follow_from_the_bytes_of_the_system_alone(example_namespace, monkeypatch):
    def train_with_urandom_seed(seed):
        monkeypatch.setattr(example_namespace.task, "os", SimpleNamespace(urandom=random.Random(seed).randbytes))
        model, training = (
            example_namespace.task.make_model(),
            example_namespace.task.Training.from_run_config(example_namespace.DEFAULTS),
        )
        example_namespace.task.train(model, example_namespace.task.load_site(0, 10), training)
        return model.weight

    assert torch.equal(train_with_urandom_seed(5), train_with_urandom_seed(5))
    assert not torch.equal(train_with_urandom_seed(5), train_with_urandom_seed(5 + 2**32))


def test_weights_that_overflow_reveal_no_record(example_namespace, tmp_path):
    start = {"weight": torch.full((10, 64), -3e38), "bias": torch.zeros(10)}
    reply = send_to_site_5(example_namespace.make_grid(tmp_path, example_namespace.DEFAULTS, 8.0), start)
    assert all(array.isfinite().all() for array in reply.content["arrays"].to_torch_state_dict().values())


@pytest.mark.parametrize(
    ("key", "value"),
    [("noise-multiplier", 0.0), ("noise-multiplier", float("nan")), ("local-steps", -5), ("sample-rate", 1.5)],
)
def test_a_site_refuses_settings_that_its_accountant_cannot_count(example_namespace, tmp_path, key, value):
    reply = send_to_site_5(
        example_namespace.make_grid(tmp_path, example_namespace.DEFAULTS | {key: value}, 8.0),
        example_namespace.task.make_model().state_dict(),
    )
    assert key in reply.error.reason


def test_a_site_does_not_train_without_its_file(example_namespace, tmp_path):
    start = example_namespace.task.make_model().state_dict()
    (tmp_path / "site-5.db").write_text("damaged " * 100)
    for folder in (tmp_path, tmp_path / "missing"):
        assert (
            "database"
            in send_to_site_5(example_namespace.make_grid(folder, example_namespace.DEFAULTS, 8.0), start).error.reason
        )
    with pytest.raises(ValueError, match="lacks accountant-file, delta"):
        example_namespace.budget.Budget.from_node_config({"max-epsilon": 8})
    with pytest.raises(ValueError, match="absolute"):
        example_namespace.budget.Budget.from_node_config({"accountant-file": "a.db", "max-epsilon": 8, "delta": 1e-5})


def test_runs_at_the_same_time_share_the_budget(example_namespace, tmp_path):
    budget = example_namespace.budget.Budget(tmp_path / "site-5.db", compute_epsilon(7), 1e-5)
    with ThreadPoolExecutor(4) as pool:
        rounds = [pool.submit(budget.spend, 1.35, 0.15, 2) for _ in range(8)]
    assert [type(spent.exception()) for spent in rounds].count(example_namespace.budget.BudgetExceeded) == 5
    assert read_accounted_steps(tmp_path) == 6


def test_the_benchmark_takes_the_step_of_opacus(example_namespace):
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(30, 4, generator=generator) * 2, torch.randint(3, (30,), generator=generator)
    model = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.ReLU(), torch.nn.Linear(5, 3))

    def flatten_parameters():
        return torch.cat([torch.cat([layer.weight.T, layer.bias[None]]).flatten() for layer in model[::2]]).detach()

    start = flatten_parameters()
    example_namespace.task.train(model, (x, y), example_namespace.task.Training(1, 1.0, 1, 0.0, 1.0, 1.0))
    gradients = privacy.clipped_gradients(start[None], ((5, 5), (6, 3)), x[None], y[None], torch.ones(1, 30))
    torch.testing.assert_close(gradients[0], start - flatten_parameters(), rtol=1e-4, atol=1e-4)


@pytest.mark.weekly
@pytest.mark.parametrize(
    ("aggregator", "lengths", "lowest", "highest"),
    [
        ("arc | caf", [0.5], 0, 15),
        ("momentum | arc | caf", [0.21, 0.25, 0.3, 0.5], 45, 100),
        ("momentum(beta=0.95) | arc | caf", [0.18, 0.21, 0.25, 0.5], 55, 100),
    ],
)
def test_momentum_withstands_attackers_that_hide_in_the_noise_of_epsilon_3(aggregator, lengths, lowest, highest):
    """The step lengths lie around the worst one of the benchmark."""
    setting = privacy.Setting("digits", epsilon=3, lr=1.0)
    assert lowest < min(setting.mean_accuracy(aggregator, f"hide_in_noise(s={s})") for s in lengths) < highest
