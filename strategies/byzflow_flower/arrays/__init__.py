"""The arrays of a model in Flower's messages, read safely and compared with the model that was sent."""
