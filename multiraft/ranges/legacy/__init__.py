"""The key-value store's log entries and RPC methods of protocol 7, for old logs and rolling upgrades."""
