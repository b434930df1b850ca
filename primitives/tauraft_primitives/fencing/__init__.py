"""The message and the handle for fenced writes, which succeed only while a fencing token is valid."""
