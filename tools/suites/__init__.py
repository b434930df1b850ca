"""Runs the test suites of third-party libraries against tauraft's integrations: ``python -m tools.suites NAME``."""
