"""How members come and go: what a leader checks, joining, staging members, removal.

What a membership is, and what is kept of it on disk, is in `groups.members`.
"""
