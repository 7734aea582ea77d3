"""Test hosts for real processes: network namespaces or proxies, disks and process control."""
