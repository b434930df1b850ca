"""What a replica records only for its status, its metrics, its logging and its error messages."""
