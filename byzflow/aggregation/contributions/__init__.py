"""One running sum of updates for each client, and what it tells after the run. Only that option imports it."""
