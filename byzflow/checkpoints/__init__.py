"""The folder of a run, for Flower, a Federation and the nodes of `byzflow node`. Start with `run_folder`."""
