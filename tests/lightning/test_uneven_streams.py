"""The next epoch continues the data of a rank that has more than the others."""

from unittest import mock

import pytest

from byzflow_lightning.ddp.loading.stream_cursor import StreamCursor
from tests.lightning.shared_ranks import call_on_ranks
from tests.lightning.uneven_streams import LOADERS, read_batches

pytestmark = pytest.mark.slow
BATCHES = [4 * [0, 1, 2], 4 * [0, 1, 2, 3], [step % 6 for step in range(16)]]


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("reloads", [0, 1])
def test_the_longest_data_continue_and_the_log_tells_their_rest(kind, reloads):
    batches, (line,) = call_on_ranks(3, read_batches, kind, {"reload_dataloaders_every_n_epochs": reloads})
    assert batches[2] == BATCHES[2]
    assert batches[1] == BATCHES[1]
    assert "rank 2 unread after batch 4" in line


@pytest.mark.parametrize("kind", ["stream", "sized"])
@pytest.mark.parametrize("saves_on_epoch_end", [True, False])
def test_a_resumed_run_continues_them_too(kind, saves_on_epoch_end):
    assert call_on_ranks(3, read_batches, kind, {}, saves_on_epoch_end)[0] == BATCHES


@pytest.mark.parametrize("kind", ["stream", "sized"])
def test_a_limit_of_the_user_begins_each_epoch_anew(kind):
    assert call_on_ranks(3, read_batches, kind, {"limit_train_batches": 2}) == (3 * [4 * [0, 1]], [])
    batches, _ = call_on_ranks(3, read_batches, kind, {"limit_train_batches": 4})  # just where the others' data end
    assert batches[2] == BATCHES[1]


def test_rereading_is_no_stall_and_may_pass_the_end_of_new_data():
    cursor = StreamCursor()
    cursor.note_progress = mock.Mock()
    cursor.move_to(5)
    assert list(cursor.begin_epoch(lambda: iter(range(3)))) == [0, 1, 2]
    assert cursor.note_progress.call_count == 3
