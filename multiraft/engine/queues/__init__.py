"""What waits for a pass, or for its end. All stages put in; only the pass takes out. So a stage that has
something for a later one need not know that one. Queues decide nothing but order.
"""
