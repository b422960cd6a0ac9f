"""Values for the parameters of aggregators that have no default."""

REQUIRED_ARGUMENTS = {
    "centered_clipping": "tau=1.0", "gas": "rule=median", "huber": "threshold=1.0", "layerwise": "rule=median",
    "monna": "reference_index=0", "rlr": "threshold=1.0",
}  # fmt: skip
