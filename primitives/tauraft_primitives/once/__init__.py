"""Work that runs only once in the cluster: messages and handles."""
