"""Change feeds: the history that ranges keep, cursors into it, and its readers."""
