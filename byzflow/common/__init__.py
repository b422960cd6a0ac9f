"""Code without knowledge of aggregation that all layers share: files, formats, operating systems and old names."""
