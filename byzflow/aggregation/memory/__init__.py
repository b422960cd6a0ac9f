"""What an aggregator's stored state says of each sender, and when it forgets one."""
