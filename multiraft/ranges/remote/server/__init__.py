"""`serve_clients`: sessions of clients, and their calls on the database."""

from multiraft.ranges.remote.server.server import serve_clients as serve_clients  # as in earlier releases
