"""The exam of the aggregators for gossip: `python -m benchmarks.graphs`.

federations  the graphs and their data, and the third of them that is never used to choose
attacks      the models that attackers send to each receiver
training     one run, with byzflow's own aggregators, graphs and mixing weights
large        two large models with Adam, through `GossipTraining`
drift        the distances between the nodes in 2,000 rounds under attack
"""
