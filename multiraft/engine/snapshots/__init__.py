"""A group's state as a file: taken, sent, received and installed.

The files' format and folders belong to `storage`, and their way to other hosts to `transport`.
"""
