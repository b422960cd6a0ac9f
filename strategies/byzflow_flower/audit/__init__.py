"""The weight, distance and reputation of each client, as data, files, tables and plots."""
