"""Change feeds: cursors into the history that ranges keep, and its readers."""
