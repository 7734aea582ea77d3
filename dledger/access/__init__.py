"""Authentication and authorization: credentials, signatures, ACL rules and the audit log."""
