"""Apache RocketMQ's test suites, run against dledger."""
