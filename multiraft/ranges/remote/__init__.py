"""The database over HTTP: `connect`, and the route that serves it. docs/clients.md has the protocol."""
