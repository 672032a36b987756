"""The inside of a sandbox process: Lua and its libraries. It avoids the store's slow imports."""
