"""Code without knowledge of aggregation that all layers share: files, formats and operating systems."""
