"""docs/api.md, docs/storage-engine.md and what `multiraft` exports name the same things."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from types import ModuleType

import attrs
import pytest

from multiraft import EventReader, Group, Host, HostConfig, MultiraftError, StateMachine, errors, public
from multiraft.cli.config import field_docs
from tests.public_calls import NOT_FOR_PROGRAMS

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "storage-engine.md").read_text() + (DOCS / "api.md").read_text()
CODE = re.findall(r"`([^`\n]+)`", PAGE)
"""Everything on the page that is set as code."""
WORDS = {word for code in CODE for word in re.findall(r"\w+", code)}

EXPORTED = {
    name: value
    for name, value in vars(public).items()
    if not name.startswith("_") and not isinstance(value, ModuleType)
}


def public_of(kind: type) -> list[str]:
    """Methods, properties and attrs fields of a class; slots are the engine's business."""
    members = [
        name
        for name, value in inspect.getmembers_static(kind)
        if inspect.isfunction(value) or isinstance(value, property | classmethod | staticmethod)
    ]
    fields = [field.name for field in attrs.fields(kind)] if attrs.has(kind) else []
    hidden = NOT_FOR_PROGRAMS.get(kind, set())
    return sorted({name for name in members + fields if not name.startswith("_")} - hidden)


@pytest.mark.parametrize("kind", [Host, Group, StateMachine, EventReader], ids=lambda kind: kind.__name__)
def test_every_call_is_on_the_page(kind: type) -> None:
    assert [name for name in public_of(kind) if name not in WORDS] == []


@pytest.mark.parametrize("name", EXPORTED)
def test_every_name_says_what_it_is(name: str) -> None:
    """The site's page of all names is made of that, and so is `help`."""
    value = EXPORTED[name]
    assert inspect.getdoc(value), name
    if inspect.isclass(value):
        members = {each: inspect.getattr_static(value, each, None) for each in public_of(value)}
        calls = {
            each: found
            for each, found in members.items()
            if inspect.isfunction(found) or isinstance(found, property)
        }
        assert [each for each, found in calls.items() if not found.__doc__] == []


def test_a_star_import_brings_every_name() -> None:
    found: dict[str, object] = {}
    exec("from multiraft import *; from multiraft.cluster import *", found)
    assert "open_cluster" in found
    assert set(EXPORTED) <= set(found)


def test_the_classes_have_the_names_that_this_test_looks_for() -> None:
    assert {"propose", "leader", "status", "transfer_leadership"} <= set(public_of(Group))
    assert {"address", "create_groups", "statistics"} <= set(public_of(Host))
    assert {"apply", "discard"} <= set(public_of(StateMachine))
    assert {"data_dir", "tls"} <= set(public_of(HostConfig))


def test_every_error_is_exported_and_in_the_table_of_errors() -> None:
    classes = {
        name
        for name, value in vars(errors).items()
        if inspect.isclass(value) and issubclass(value, MultiraftError) and not name.startswith("_")
    }
    rows = set(re.findall(r"^\| `(\w+)` \|", PAGE.partition("## Errors")[2], re.MULTILINE))
    assert classes - NOT_FOR_PROGRAMS[errors] <= set(EXPORTED)
    assert rows | {"MultiraftError"} == classes - NOT_FOR_PROGRAMS[errors]


def test_the_page_promises_no_call_that_does_not_exist() -> None:
    """Headings and table rows like `group.propose(data)` name what is really there."""
    calls = [code for code in CODE if re.match(r"(await )?(host|group)\.(?!json)\w+", code)]
    assert len(calls) > 15
    kinds = {"host": Host, "group": Group}
    for code in calls:
        owner, name = re.findall(r"(host|group)\.(\w+)", code)[0]
        kind = kinds[owner]
        assert hasattr(kind, name) or name == "config", code
        if code.startswith("await "):
            assert inspect.iscoroutinefunction(getattr(kind, name)), code


@pytest.mark.parametrize("field", attrs.fields(HostConfig), ids=lambda field: field.name)
def test_a_default_is_what_its_docstring_says(field: attrs.Attribute[object]) -> None:
    """`multiraft config default` prints both."""
    text, default = field_docs(HostConfig)[field.name], field.default
    if default is attrs.NOTHING:
        assert "Default:" not in text
        return
    said = re.search(r"Default: `?\"?([\w.,]+)\"?`?(?: (KiB|MiB|GiB|ms))?", text)
    assert said is not None, text
    if isinstance(default, bool):
        assert said[1].strip(".") == ("on" if default else "off")
    elif isinstance(default, int | float):
        units = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "ms": 1e-3}
        assert float(said[1].replace(",", "").strip(".")) * units.get(said[2], 1) == default
