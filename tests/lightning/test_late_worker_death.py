"""A loader's worker that gets the job's SIGTERM may die only after `fit` has ended."""

import multiprocessing
import os
import signal
import sys
from contextlib import nullcontext

import lightning.pytorch as pl
import pytest
from torch.utils.data import DataLoader

from byzflow.common.torch_internals import install_worker_check
from byzflow_lightning.ddp.fetching import Fetching
from byzflow_lightning.internals import get_signal_connector


@pytest.fixture
def restored_sigchld_handler(monkeypatch):
    handler = signal.getsignal(signal.SIGCHLD)
    # torch installs its handler once, and an earlier Trainer may have removed it.
    monkeypatch.setattr("torch.utils.data._utils.signal_handling._SIGCHLD_handler_set", False)
    install_worker_check()
    yield
    signal.signal(signal.SIGCHLD, handler)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it forks, and sends signals")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.usefixtures("restored_sigchld_handler")
@pytest.mark.parametrize("was_stopped", [True, False])
def test_a_death_after_the_run_is_an_error_unless_the_job_was_stopped(was_stopped, monkeypatch):
    monkeypatch.setattr(Fetching, "_is_stopping", lambda _: was_stopped)
    trainer = pl.Trainer(accelerator="cpu", strategy="ddp", devices=1, logger=False, enable_checkpointing=False)
    fetching = Fetching(trainer)
    connector = get_signal_connector(trainer)
    connector.register_signal_handlers()
    others = set(multiprocessing.active_children())
    batches = iter(DataLoader(range(99), num_workers=1, collate_fn=list, multiprocessing_context="fork"))
    (worker,) = set(multiprocessing.active_children()) - others
    assert next(batches) == [0]
    fetching.release()
    connector.teardown()

    handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # so that it runs at a known line
    worker.kill()
    os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)
    with nullcontext() if was_stopped else pytest.raises(RuntimeError, match="DataLoader worker"):
        handler(signal.SIGCHLD, None)
