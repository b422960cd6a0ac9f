"""One round as a node sees it: its schedule, its clock, its aggregator and its attackers."""
