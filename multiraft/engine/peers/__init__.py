"""Other hosts: what is sent to them and by which route, and which host may speak for which member.

Frames, links and their retries belong to `transport`.
"""
