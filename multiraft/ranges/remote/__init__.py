"""The database over the network: `connect`, and the service that it talks to. See docs/client-protocol.md."""
