"""The exam of the verdict, on small ordinary runs: `python -m benchmarks.verdicts`.

federations  the kinds of peaceful run, drawn at random, and the third of them that is never used to choose
faults       accidents and attacks
training     one run, and the evidence that it leaves
large        the verdict of `Robust` itself, on large models with Adam
recording    the cases, and a file with the evidence of each
"""
