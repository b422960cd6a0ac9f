"""The benchmark behind the advice on aggregators, which `byzflow benchmark` runs.

`cells` trains the runs that are left on workers, and stores them. `drawn` has the tasks of `--tasks`, and `drawn_cells`
plans their runs.

Without `--tasks`, the command trains the 18 fixed federations of `tasks`, with their `images`, `sites` and `models`.
Their `training` stays as it is, so that stored results stay valid. `tables` shows their `results`.
"""
