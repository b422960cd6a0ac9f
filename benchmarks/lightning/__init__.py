"""What robust data-parallel training costs in accuracy and time, and how soon it reports a faulty rank."""
