"""What `multiraft.aio` and `multiraft.sync` share: a trio thread, and proxies for the objects in it."""
