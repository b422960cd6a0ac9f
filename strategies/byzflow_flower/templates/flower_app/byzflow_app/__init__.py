"""byzflow-app: a Flower app with Byzantine-robust aggregation."""
