"""The replicated state machine of a range. Deterministic: it has no clock and no network."""
