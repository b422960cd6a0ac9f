"""Twin programs: each uses one feature of Lightning, and must give the same result with and without byzflow.

`programs.PROGRAMS` is the catalogue. It names no strategy, so DDP, FSDP and a single peer can all run it.
"""
