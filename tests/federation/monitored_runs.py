"""Runs with the real MLflow and TensorBoard, in a process of their own: MLflow changes logging when it is imported.

It works in the current folder, and writes what both programs then hold to `recorded.json`.
"""

import json
import socket
from contextlib import suppress
from pathlib import Path

from click.testing import CliRunner

from byzflow.cli import group
from byzflow.errors import CutShort, QuorumLost
from byzflow.federation.monitors import Monitors
from byzflow.federation.round_report import RoundReport

MLFLOW_URI = "sqlite:///mlflow.db"
RUN_TOML = f"""
federation.rounds = 300
nodes.count = 2
data = {{name = "synthetic", train = 64, test = 16, features = 4, classes = 2}}
model.name = "softmax"
aggregation.aggregator = "mean"
metrics = {{every = 1, monitors = ["mlflow:{MLFLOW_URI}", "tensorboard:board"]}}
"""


def exit_with_error(error):
    try:
        raise error
    except BaseException:
        raise SystemExit(75) from None


def main():
    Path("run.toml").write_text(RUN_TOML)
    result = CliRunner().invoke(group, ["run", "run.toml"], catch_exceptions=False)
    assert result.exit_code == 0, result.output

    import mlflow
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    client = mlflow.MlflowClient(MLFLOW_URI)

    def fetch_last_run():
        return client.search_runs(["0"], max_results=1)[0]

    run = fetch_last_run()
    recorded = {
        "mlflow": sorted((m.step, m.value) for m in client.get_metric_history(run.info.run_id, "loss")),
        "tensorboard": [(m.step, m.value) for m in EventAccumulator("board").Reload().Scalars("loss")],
        "rounds": run.data.params["federation.rounds"],
        "statuses": [run.info.status],
    }
    metrics = {"recall/<=50K": 0.25, "recall/>=50K": 0.5, "recall/..": 0.75, "St. Mary's/": float("nan")}
    for error in (QuorumLost("too few"), CutShort("stopped by SIGTERM"), KeyboardInterrupt()):
        with suppress(SystemExit), Monitors([f"mlflow:{MLFLOW_URI}"], {"sizes.St. Mary's": 3}) as sink:
            sink(RoundReport(0, 0.5, (0, 1), metrics))
            exit_with_error(error)
        recorded["statuses"].append(fetch_last_run().info.status)
    recorded["metrics"], recorded["params"] = fetch_last_run().data.metrics, fetch_last_run().data.params

    with socket.socket() as closed:  # bound, so that no other program listens here
        closed.bind(("127.0.0.1", 0))
        monitors = f'metrics.monitors=["mlflow:http://me:secret@127.0.0.1:{closed.getsockname()[1]}"]'
        result = CliRunner().invoke(group, ["run", "run.toml", "--set", monitors], catch_exceptions=False)
    recorded["server_off"] = result.exit_code, result.stderr
    Path("recorded.json").write_text(json.dumps(recorded))


if __name__ == "__main__":
    main()
