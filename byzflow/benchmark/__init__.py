"""The benchmark behind the advice on aggregators, which `byzflow benchmark` runs.

`tasks` has the 18 federations, with their `images`, `sites` and `models`. `training` runs many seeds at once, with
byzflow's own aggregators and attacks. `cells` finds the runs that are left, and trains them on workers. `results` has
the known accuracies and the figures that follow from them, which `tables` shows.
"""
