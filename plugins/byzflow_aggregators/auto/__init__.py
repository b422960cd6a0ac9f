"""The rules that "auto" selects at a server and in DDP. The method `weights` of a server's rule lists its steps."""
