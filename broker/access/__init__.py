"""Authentication and authorization of requests.

`permissions` declares the permissions that a request requires, and `dledger/access/policies.py`
evaluates a user's rules. `authorizer` combines the two. Super users have every permission.
"""
