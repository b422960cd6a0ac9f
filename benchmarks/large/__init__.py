"""The benchmark with models of real size: `python -m benchmarks.large [RULE ...]`.

tasks       the nine federations, and the third of them that is never used to choose
data        images and texts, and their division among the clients
models      the networks, of which two are pretrained
attackers   the attacks: those of the catalogue, wrong labels, and a search on the real aggregator
training    one run, with torch's optimizers and byzflow's own server
results     the runs of a rule, and a file that keeps the finished ones
tables      the figures that follow from them
"""
