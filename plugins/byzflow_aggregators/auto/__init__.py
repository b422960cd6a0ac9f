"""The rules that "auto" selects at a server and in DDP, with their steps. Start with `vetted_mean`."""
