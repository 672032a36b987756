"""`connect`: the choice of a host, connections, retries and remote transactions."""
