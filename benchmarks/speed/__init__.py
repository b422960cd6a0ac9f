"""How much time and memory does byzflow need?"""
