"""`serve_clients`: connections and sessions of clients, and their calls on the database."""
