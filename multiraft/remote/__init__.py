"""The connection of `connect` and `connect_cluster`: wire format, links, hints and retries."""
