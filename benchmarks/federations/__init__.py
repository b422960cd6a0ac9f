"""The benchmark behind the advice on aggregators: `python -m benchmarks.federations [RULE ...]`.

tasks       the 18 federations, and the third of them that is never used to choose
sites       the data, and their division among the sites
models      the models, for many clients at once
training    the rounds of many runs at once, with byzflow's own aggregators and attacks
results     finished runs in a file, and the figures that follow from them
tables      these figures as tables and as a picture
flower      one run again, through `Robust` and ordinary Flower clients
"""
