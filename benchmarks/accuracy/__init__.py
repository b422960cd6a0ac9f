"""How well does a model learn, with and without attacks?"""
