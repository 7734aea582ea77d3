"""Network utilities: addresses, DNS, socket options and file descriptor limits."""
