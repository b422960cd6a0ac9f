"""The tasks of `byzflow benchmark`, which a seed draws.

`tasks` draws their settings, and `cases` their faults and attacks. `clients` trains the `models` on the `data`.
`faults` and `realistic_attackers` change their replies. `receivers` aggregates with the code of a federation, against
omniscient `attackers`. `runner` joins them into one run.
`results` has the known runs and their summary, which `tables` and `picture` show.
"""
