"""An application's functions share the keys with the store's data types."""

from multiraft.kv.types import changed, keys, tags
from multiraft.ranges import Change, Item


def test_an_item_that_only_has_the_tag_of_a_sorted_set_is_fed_unchanged():
    fields = {b"memo": b"more than eight bytes"}
    change = Change(key=b"a", value=b"1", tag=tags.SORTED_SET, expires_ms=0, fields=fields, replaced=True)
    assert changed.visible(change) == change


def test_an_unknown_tag_has_a_type():
    item = Item(b"a")
    item.value, item.tag = b"", 200
    assert keys.kind(item) == "unknown"
