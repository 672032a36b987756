"""Background work on local ranges: expiry, lock recovery, idle clients, format switches and hot keys."""
