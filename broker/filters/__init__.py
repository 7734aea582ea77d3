"""Subscription filters: tag expressions and SQL92 conditions."""
