"""`RobustGossip`, which makes a Trainer one site of a peer-to-peer training."""

from byzflow.common.deprecation import keep_old_names

keep_old_names(__name__)
