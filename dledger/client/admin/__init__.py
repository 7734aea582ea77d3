"""The admin client: topics, consumer groups, replicas, users, message lookup and dead letters."""
