"""The part of record.py that pickles each public value class, and those in their fields and results.

    RELEASE_PYTHON -I tests/formats/record_pickles.py tests/formats/releases/NAME.pickles.xz

The file has a pickled dictionary: for each class its field names, and the pickle of an instance whose fields
hold their own names. Exceptions and enums are pickled as classes.
"""

import enum
import importlib
import inspect
import lzma
import pickle
import re
import sys
from contextlib import suppress
from pathlib import Path

import attrs


def field_names(kind):
    if issubclass(kind, Exception):
        return []
    return [*(attrs.fields_dict(kind) if attrs.has(kind) else getattr(kind, "_fields", ()))]


def public_classes():
    waiting, found = [], set()
    for name in ("", ".cluster", ".client", ".ranges"):
        with suppress(ModuleNotFoundError):
            module = importlib.import_module(f"multiraft{name}")
            waiting += [getattr(module, each) for each in getattr(module, "__all__", dir(module))]
    while waiting:
        kind = waiting.pop()
        if inspect.isclass(kind) and kind.__module__.startswith("multiraft") and kind not in found:
            found.add(kind)
            members = [getattr(each, "fget", each) for name, each in vars(kind).items() if name[0] != "_"]
            types = [getattr(each, "__annotations__", {}).get("return") for each in members]
            types += inspect.get_annotations(kind).values() if field_names(kind) else ()
            waiting += map(vars(sys.modules[kind.__module__]).get, re.findall(r"\w+", str(types)))
    return sorted(found, key=repr)


def example(kind):
    if not field_names(kind):
        return kind
    if not attrs.has(kind):
        return kind(*field_names(kind))
    made = kind.__new__(kind)
    for name in field_names(kind):
        object.__setattr__(made, name, name)
    return made


if __name__ == "__main__":
    pickles = {
        f"{kind.__module__}.{kind.__name__}": (field_names(kind), pickle.dumps(example(kind)))
        for kind in public_classes()
        if kind.__name__[0] != "_" and (field_names(kind) or issubclass(kind, (Exception, enum.Enum)))
    }
    Path(sys.argv[1]).write_bytes(lzma.compress(pickle.dumps(pickles)))
