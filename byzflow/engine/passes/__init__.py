"""The passes over the rows. `interface.py` chooses among their versions, of which each has a folder."""
