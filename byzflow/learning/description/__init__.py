"""The description of the data, which gives each input and output of a model the same meaning at all sites."""
