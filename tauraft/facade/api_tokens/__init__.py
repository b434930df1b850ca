"""The terms and limits of API tokens, and the keys with which a gateway authenticates its callers."""
