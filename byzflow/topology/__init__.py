"""The graphs along which nodes exchange vectors, their mixing weights, and the attacks that they tolerate."""
