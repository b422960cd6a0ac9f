"""The benchmark behind the advice on aggregators, which `byzflow benchmark` runs.

`drawn` has the tasks, and `drawn_cells` plans their runs. `cells` trains those that are left on workers, and stores
them.
"""
