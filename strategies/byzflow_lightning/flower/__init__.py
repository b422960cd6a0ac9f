"""A LightningModule as a Flower client."""
