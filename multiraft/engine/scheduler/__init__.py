"""The pass: what is done for all groups, and in which order.

Every stage of a pass is called from here; `Scheduler.run_pass` is its table of contents. What one stage
leaves for a later one waits in `queues`. What happens once, as making a group, belongs to `host`.
"""
