"""Durable work queues: messages and handles."""
