"""The paths by which checkpoints of 0.13 name a `RobustGossip`. Lightning unpickles them without `byzflow.upgrade`."""

import sys

from byzflow.records import tables
from byzflow.verdicts import round_log, rounds
from byzflow_lightning.gossip.callback import RobustGossip as RobustGossip

vars(rounds)["RoundLog"] = round_log.RoundLog  # the callback's peer holds one
sys.modules["byzflow.verdicts.tables"] = tables  # among many peers, its rounds share their tables
