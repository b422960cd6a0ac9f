"""The HTML pages of a run, of one site, and of a comparison of aggregators."""
