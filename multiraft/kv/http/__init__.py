"""The HTTP front end of the store: routes, request parsing, replies and access control."""
