"""A strategy's counter survives a resume. Other iterators do not show their position, so they get a warning."""

from fractions import Fraction
from itertools import count, cycle
from types import SimpleNamespace

from flwr.serverapp.strategy import FedAvg

from byzflow_flower import Robust
from tests.flower.federation import make_grid, run_strategy
from tests.flower.unreliable_grids import train_until_interrupted


class CountingFedAvg(FedAvg):
    def __init__(self):
        super().__init__()
        self.rounds = count(1)
        self.by_name = {"rate": count(1.0, -0.1)}
        self.helper = SimpleNamespace(ids=count(10**30, 3))
        self.unused = count()
        self.lost = {"turns": cycle("ab")}
        self.thirds = count(Fraction(1, 3))
        self.squares = (number**2 for number in range(99))

    def draw_counts(self):
        return next(self.rounds), next(self.by_name["rate"]), next(self.helper.ids)

    def configure_train(self, *arguments):
        self.draw_counts()
        for iterator in (self.lost["turns"], self.thirds, self.squares):
            next(iterator)
        return super().configure_train(*arguments)


def test_counters_go_on_and_other_iterators_are_reported(tmp_path, caplog):
    whole, resumed = CountingFedAvg(), CountingFedAvg()
    run_strategy(Robust(whole), make_grid(), rounds=4)
    train_until_interrupted(Robust(CountingFedAvg(), checkpoint=tmp_path), at=3, rounds=4)
    lost = [message.split()[0] for message in caplog.messages if "no checkpoint holds that" in message]
    assert lost == ["CountingFedAvg.lost", "CountingFedAvg.thirds", "CountingFedAvg.squares"]
    run_strategy(Robust(resumed, checkpoint=tmp_path), make_grid(), rounds=4)
    assert next(resumed.unused) == 0
    assert resumed.draw_counts() == whole.draw_counts()
    assert next(resumed.rounds) == 6
