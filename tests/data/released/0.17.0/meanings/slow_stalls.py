"""`stall_timeout` leaves a healthy training as it is."""

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope
from .slow_ranks import GRADIENTS, fit
from .tools import program, run_on_ranks


@program
def stall_timeout_changes_no_result():
    return {"ranks": run_on_ranks(lambda rank: fit(Slope(size=2), RobustDDP(stall_timeout=600), GRADIENTS[rank]))}
