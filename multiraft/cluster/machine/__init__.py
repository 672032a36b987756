"""The state machines of the meta group and of ranges, and what a local replica says about itself."""
