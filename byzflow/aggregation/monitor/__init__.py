"""Who is suspect or unusual. No aggregator reads the answer."""
