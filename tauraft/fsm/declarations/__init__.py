"""Reads what a plugin's classes declare, and checks it for mistakes and incompatible schemas."""
