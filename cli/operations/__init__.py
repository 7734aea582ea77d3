"""Procedures of many requests, which commands and the console run on a cluster."""
