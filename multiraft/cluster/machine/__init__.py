"""The state machines of the directory and of ranges, and what a local replica says about itself."""
