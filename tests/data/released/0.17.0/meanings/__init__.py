"""Small programs of this release's users, with the figures that this release computed for them.

    python -m meanings [GROUP ...]    in the record's folder; the exit code is 1 if a figure differs

A group is a module GROUP.py with its figures in GROUP.json. Each `@program` returns its figures as a dict. It uses the
public interface alone, and runs in an empty folder. Only groups named `slow_...` start processes.

A group with stored files has a function `store`, which wrote the folder GROUP. Its programs run in a copy of that.
`--print` prints the figures as JSON, and compares nothing.
`--write` stores the files and figures that are not there yet. Only the record's own release may do that.
"""
