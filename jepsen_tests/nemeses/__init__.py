"""Nemeses: fault injectors for running clusters, each proving that its fault took effect."""
