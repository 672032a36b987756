"""A host's end of clients' connections, and the service that `connect_cluster` talks to."""
