"""The loops that act on the placement table: they add, move and drop replicas, and check them."""
