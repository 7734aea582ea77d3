"""Detection of damage in the CommitLog, and its repair with the records of other replicas."""
