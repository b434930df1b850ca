"""How a node calls its plugins' hooks, contains their failures, and notices missing, flawed or differing code."""
