"""A reply whose arrays are still arriving holds up neither a step with `grace`, nor the end of the run."""

import json
import socket
import socketserver
import threading
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace
from unittest import mock

import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow_flower import Robust
from byzflow_flower.internals import create_empty_run, set_server_identity, stamp_message
from byzflow_flower.robust.waits import downloads
from byzflow_flower.robust.waits.stragglers import Stragglers
from examples.flower_deployment import deploy
from tests.flower.timed_runs import TIMEOUT_S, count_updates, make_clock_grid, run_on_clock
from tests.flower_home import CAN_FIND_PROCESSES, stop_processes_with_env

GRACE_S = 10
MODEL_BYTES = 4_000_000
UPLOAD_BYTES_PER_S = 8_000
PYPROJECT = """
[project]
name = "uploads"
version = "1.0.0"
[tool.flwr.app]
publisher = "byzflow"
[tool.flwr.app.components]
serverapp = "server:app"
clientapp = "client:app"
[tool.flwr.app.config]
folder = ""
"""
CLIENT = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()

@app.train()
def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([weights + np.random.default_rng(context.node_id).normal(1, 0.1, weights.shape)])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10})}), reply_to=message)

@app.evaluate()
def evaluate(message, context):
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 10})}), reply_to=message)
"""
SERVER = f"""
import copy, json, pathlib, pickle, threading, time
import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from byzflow_flower import Robust

app = ServerApp()
waits = []

def record_wait(replies):
    waits.append([len(replies), time.time() - max(reply.metadata.created_at for reply in replies)])

class Timed(Robust):
    def aggregate_train(self, number, replies):
        record_wait(replies)
        return super().aggregate_train(number, replies)

    def aggregate_evaluate(self, number, replies):
        record_wait(replies)
        return super().aggregate_evaluate(number, replies)

@app.main()
def main(grid, context):
    before = set(threading.enumerate())
    strategy = Timed(FedAvg(), grace={GRACE_S})
    seen = []
    strategy.start(
        grid, ArrayRecord([np.zeros({MODEL_BYTES} // 8)]), 2,
        evaluate_fn=lambda *_: seen.append([time.time(), len(set(threading.enumerate()) - before)]),
    )
    left = [thread.name for thread in set(threading.enumerate()) - before]
    copies = [len(other.audit) for other in (copy.deepcopy(strategy), pickle.loads(pickle.dumps(strategy)))]
    result = dict(copies=copies, waits=waits, left=left, threads=seen[-1][1], ending=time.time() - seen[-1][0])
    pathlib.Path(context.run_config["folder"], "result.json").write_text(json.dumps(result))
"""


class UploadingGrid(ClockGrid):
    """As with a SuperLink, a pull that lists a reply of nodes 10 or 11 blocks until the upload has ended."""

    def __init__(self, *args):
        super().__init__(*args)
        self.is_uploaded = threading.Event()
        self.uploads = []

    def share_clock(self):
        stack = ExitStack()
        stack.enter_context(super().share_clock())
        stack.enter_context(mock.patch.multiple(downloads, PATIENCE_S=0.005, CANCEL_TIMEOUT_S=0))
        return stack

    def sleep(self, seconds):
        """Only an upload lets the clock run on, however slow this machine is."""
        while self.uploads.count(True) < sum(thread.name == "byzflow pull" for thread in threading.enumerate()):
            self.is_uploaded.wait(0.001)
        super().sleep(4 * seconds)

    def pull_messages(self, message_ids):
        replies = super().pull_messages(message_ids)
        if any(reply.metadata.src_node_id < 12 for reply in replies):
            self.uploads.append(True)
            self.is_uploaded.wait()
            self.uploads.pop()
        return replies


@pytest.fixture
def join_pulls():
    yield
    for thread in threading.enumerate():
        if thread.name == "byzflow pull":
            thread.join()


@pytest.mark.medium
@pytest.mark.usefixtures("join_pulls")
def test_steps_and_the_run_end_during_an_upload():
    strategy = Robust(FedAvg(), grace=4)
    grid = make_clock_grid(count=10, kind=UploadingGrid)
    try:
        run_on_clock(strategy, grid, 2)
        assert len(grid.uploads) == 2
    finally:
        grid.is_uploaded.set()
    assert grid.now < TIMEOUT_S
    assert count_updates(strategy) == [8, 8]


@pytest.mark.medium
@pytest.mark.usefixtures("join_pulls")
def test_a_late_upload_of_a_hung_node_blocks_no_later_step():
    strategy = Robust(FedAvg())
    grid = make_clock_grid({10: 2.2 * TIMEOUT_S}, kind=UploadingGrid)
    grid._free_at = dict.fromkeys([10, 12, 13, 14, 15], 0.0)
    try:
        run_on_clock(strategy, grid, 5)
        assert len(grid.uploads) == 1
    finally:
        grid.is_uploaded.set()
    assert count_updates(strategy) == [4] * 5


@pytest.mark.medium
def test_an_error_of_a_pull_reaches_the_app():
    grid = make_clock_grid(answer=lambda message: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        run_on_clock(Robust(FedAvg(), grace=4), grid)


@pytest.mark.medium
def test_closing_ends_the_threads_in_which_flower_waits_for_arrays():
    from flwr.supercore.inflatable.inflatable_utils import ObjectUnavailableError
    from flwr.superlink.grid import http_grid

    def pull_object(object_id):
        is_waiting.set()
        raise ObjectUnavailableError(object_id)

    def pull_messages(ids):
        return http_grid.pull_objects(object_ids=["a", "b", "c"], pull_object_fn=pull_object)

    is_waiting = threading.Event()
    before = set(threading.enumerate())
    pulls = downloads.Downloads()
    with mock.patch.object(downloads, "CANCEL_TIMEOUT_S", 600):
        assert pulls.pull_replies(pull_messages, [["1"], ["2"]]) == []
        is_waiting.wait()
        assert pulls.close() == ["1", "2"]
    assert set(threading.enumerate()) <= before


@pytest.mark.medium
def test_a_superlink_is_asked_for_all_replies_at_once_and_uploads_block_none():
    from flwr.common.serde import message_to_proto
    from flwr.proto.message_pb2 import PullObjectResponse
    from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
    from flwr.superlink.grid import http_grid

    set_server_identity()
    replies, objects, polls = {}, {}, []
    for node in range(2, 42):
        request = Message(RecordDict(), node, "train")
        stamp_message(request, str(node))
        reply = replies[str(node)] = Message(RecordDict({"metrics": MetricRecord({"node": node})}), reply_to=request)
        stamp_message(reply, reply.object_id)
        if node >= 10:  # the others are still uploading
            objects |= {key: part.deflate() for key, part in get_all_nested_objects(reply).items()}

    def pull_messages(request):
        ids = request.reply_to_message_ids.vals
        polls.append(len(ids))
        ready = [replies.pop(key) for key in ids if key in replies]
        trees = map(get_object_tree, ready)
        return http_grid.PullAppMessagesResponse(messages_list=map(message_to_proto, ready), message_object_trees=trees)

    def pull_object(request):
        content = objects.get(request.object_id)
        return PullObjectResponse(object_found=True, object_available=bool(content), object_content=content)

    grid = http_grid.HttpGrid(token="none")
    grid.set_run(create_empty_run(1))
    grid._client = SimpleNamespace(PullMessages=pull_messages, PullObject=pull_object, ConfirmMessageReceived=id)
    pulls = downloads.Downloads(grid)
    owed = {str(node) for node in range(2, 202)}
    with mock.patch.multiple(downloads, PATIENCE_S=0.01, CANCEL_TIMEOUT_S=600):
        while len(owed) > 200 - 32:
            arrived = pulls.pull_replies(grid.pull_messages, [[key] for key in sorted(owed, key=int)])
            owed -= {reply.metadata.reply_to_message_id for reply in arrived}
        assert pulls.close() == [str(node) for node in range(2, 10)]
    assert polls[0] == 200
    assert min(polls) >= 160


@pytest.mark.medium
@pytest.mark.usefixtures("join_pulls")
def test_a_link_that_keeps_answering_gets_few_pulls_at_once():
    pulls = downloads.Downloads()
    link = threading.Semaphore(0)
    threads = set()

    def pull_messages(ids):
        threads.add(threading.current_thread())
        link.acquire()
        return []

    def serve_two_pulls(is_done, timeout):
        """It stands for a wait that ends by its timeout."""
        goal = min(sum(download.is_done for download in pulls._downloads) + 2, 60)
        link.release(2)
        while sum(download.is_done for download in pulls._downloads) < goal:
            pulls._changed.wait(0.001)

    with mock.patch.object(pulls._changed, "wait_for", serve_two_pulls):
        pulls.pull_replies(pull_messages, [[str(node)] for node in range(60)])
    link.release(60)
    assert len(threads) <= downloads.MAX_PULLS


@pytest.mark.medium
@pytest.mark.parametrize("expires_on_its_way", [False, True])
def test_a_message_that_expires_while_its_node_is_busy_leaves_that_node_missing(expires_on_its_way):
    class ExpiringGrid(ClockGrid):
        def push_messages(self, messages):
            if any(message.metadata.dst_node_id == 10 and self.sent for message in messages):
                assert expires_on_its_way
                messages[0].metadata.ttl = 1e-9
                raise ConnectionError("status 500")
            return super().push_messages(messages)

    class Expiring(FedAvg):
        def configure_evaluate(self, *arguments):
            messages = list(super().configure_evaluate(*arguments))
            for message in messages:
                if message.metadata.dst_node_id == 10 and not expires_on_its_way:
                    message.metadata.ttl = 1e-9
            return messages

    strategy = Robust(Expiring(), grace=4)
    grid = make_clock_grid({10: 40, 11: lambda step, now: 60 if step == "evaluate" else 10}, kind=ExpiringGrid)
    run_on_clock(strategy, grid, 1)
    assert [entry.node_id for entry in strategy.evaluate_audit[0].rejected] == [10]
    assert grid.now < TIMEOUT_S


@pytest.mark.parametrize("is_link_down", [False, True])
def test_a_message_that_expires_in_a_push_neither_drops_the_others_nor_hides_another_error(is_link_down):
    class Grid:
        def push_messages(self, messages):
            if messages[0].metadata.dst_node_id == 10:
                messages[0].metadata.ttl = 1e-9
                raise ConnectionError("status 500")
            if is_link_down:
                raise ConnectionError("refused")
            return [f"to {message.metadata.dst_node_id}" for message in messages]

    stragglers = Stragglers()
    stragglers.grid = Grid()
    messages = [Message(RecordDict(), node, "train") for node in (10, 11, 12)]
    if is_link_down:
        with pytest.raises(ConnectionError, match="refused"):
            stragglers.push_requests("train", messages)
    else:
        assert stragglers.push_requests("train", messages) == ["to 11", "to 12"]


class ThrottlingProxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a port of this machine. What a connection sends beyond its first bytes goes slowly."""

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), None)
        self.port = port
        self.is_uploading = threading.Event()
        self.is_closed = threading.Event()
        threading.Thread(target=self.serve_forever).start()

    def finish_request(self, client, address):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as server:
            download = threading.Thread(target=self.forward, args=(server, client, False))
            download.start()
            self.forward(client, server, True)
            download.join()

    def forward(self, source, target, is_slow):
        with suppress(OSError):
            while not self.is_closed.is_set() and (data := source.recv(UPLOAD_BYTES_PER_S if is_slow else 1 << 20)):
                target.sendall(data)
                if is_slow and len(data) == UPLOAD_BYTES_PER_S:  # other requests are shorter
                    self.is_uploading.set()
                    self.is_closed.wait(1)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.is_closed.set()
        self.shutdown()
        self.server_close()


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(not CAN_FIND_PROCESSES, reason="looks in /proc for what is left running")
def test_a_superlink_with_a_throttled_and_a_killed_node(tmp_path):
    app = tmp_path / "source"
    app.mkdir()
    for name, text in {"pyproject.toml": PYPROJECT, "client.py": CLIENT, "server.py": SERVER}.items():
        (app / name).write_text(text)
    run = deploy.Deployment(tmp_path)
    (tmp_path / "flwr").mkdir()
    (tmp_path / "flwr/config.toml").write_text(f'[superlink.tls]\naddress = "127.0.0.1:{run.port}"\ninsecure = true\n')
    with ExitStack() as stack:
        proxies = {name: stack.enter_context(closing(ThrottlingProxy(run.port))) for name in ("slow", "killed")}
        stack.callback(stop_processes_with_env, f"FLWR_HOME={tmp_path / 'flwr'}")
        stack.callback(run.end)
        run.start("superlink", f"flower-superlink --insecure --host 127.0.0.1 --port {run.port}")
        run.wait(lambda: deploy.answers(run.port), "the SuperLink listens", "superlink", 600)
        for name, own_port in zip([*proxies, *"abcde"], deploy.free_ports(7), strict=True):
            port = proxies[name].server_address[1] if name in proxies else run.port
            run.start(name, f"flower-supernode --insecure --superlink 127.0.0.1:{port} --port {own_port}")
        run.wait(lambda: run.online() == 7, "all SuperNodes are online", "superlink", 600)
        stream = run.start("run", f"flwr run source tls --stream --run-config \"folder='{tmp_path}'\"")
        run.wait(proxies["killed"].is_uploading.is_set, "a node uploads", "run", 600)
        run.kill("killed")
        stream.wait(900)
        assert run.status() == "finished:completed", (tmp_path / "run.log").read_text()
        assert proxies["slow"].is_uploading.is_set()
    result = json.loads((tmp_path / "result.json").read_text())
    assert [count for count, _ in result["waits"]] == [5] * 4
    assert max(seconds for _, seconds in result["waits"]) < 2 * GRACE_S
    assert result["threads"] > 0  # an upload was still arriving in the last round
    assert result["left"] == []
    assert result["copies"] == [2, 2]
