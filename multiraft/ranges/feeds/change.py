"""What a feed delivers. Clients import this without the engine."""

import attrs


@attrs.frozen
class Change:
    """One write to one item, or an item that the initial scan found.

    Attributes:
        key: The item's key.
        value: Its value afterwards. None if it was deleted, or has expired.
        tag: Its tag afterwards.
        expires_ms: Its expiry time afterwards; 0 for never.
        fields: The fields that changed. None means that the field was deleted.
        replaced: The fields that the item had before are gone.
    """

    key: bytes
    value: bytes | None
    tag: int = 0
    expires_ms: int = 0
    fields: dict[bytes, bytes | None] = attrs.Factory(dict)
    replaced: bool = True


@attrs.frozen
class ChangePage:
    """A part of a change feed.

    Attributes:
        changes: In order for each key. Empty if only the cursor has advanced.
        cursor: Pass it as `after` to continue after this page, on any host.
    """

    changes: list[Change]
    cursor: bytes
