"""Support tickets with Lightning (task.py), Flower (client_app.py, server_app.py) and a trace (trace.py)."""
