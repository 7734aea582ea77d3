"""Transfer of users and messages between broker groups, when one is added or retired.

An admin client drives each step, but the data goes from leader to leader, so secrets and messages
never pass through the client.
"""
