"""Plain state machines for other processes: the calls of `Cluster`, on the database's client and server."""
