"""The producers: encoding, batching, sending with retries, transactions and request-reply."""
