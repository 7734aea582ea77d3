"""Run reports: counts, gaps between acknowledgements, and an HTML timeline."""
