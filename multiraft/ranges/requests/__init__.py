"""The way of a request to one range: batching, proposing, waiting for locks, retries and recovery."""


def __getattr__(name: str) -> object:
    if name != "Seen":  # pickles of 0.2 look for it here
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from multiraft.ranges.model.calls import Seen

    return Seen
