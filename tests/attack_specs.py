"""A spec of each registered attack."""

from byzflow_attacks import byzflow_attacks

WRAPPERS = {
    "mixture": "mixture(first=ipm, second=alie)",
    "switching": "switching(first=ipm, second=rop)",
    "sampled": "sampled(attack=ipm, low=1)",
}
ATTACKS = [WRAPPERS.get(attack.name, attack.name) for attack in byzflow_attacks()]
PER_RECEIVER = {"dissensus", "isolation", "spectral", "sparse_alie", "sparse_ipm"}
