"""Switches between sites: the requests, and the return of a superseded replica."""
