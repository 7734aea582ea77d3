"""What topics and teams hold of the shared resources, and their quotas."""
