"""How a running member admits other nodes, asks to be admitted again, and detects another cluster."""
