"""Who is alive, who leads, and who may rest: sessions, attachments, heartbeats, elections.

docs/liveness.md has the protocol and its argument. Bulk data and snapshots do not belong here.
"""
