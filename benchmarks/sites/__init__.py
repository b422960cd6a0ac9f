"""Does a federation of sites match the model of their pooled tables?"""
