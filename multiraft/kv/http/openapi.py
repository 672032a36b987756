"""The OpenAPI 3.1 description of the store's routes, in their JSON form. The admin API has its own."""

from __future__ import annotations

from typing import Any, Final

from multiraft.kv.http.bodies import JSON, WRITES_MAX
from multiraft.kv.http.requests import IDEMPOTENCY_BYTES_MAX
from multiraft.ranges import KEYS_MAX

Schema = dict[str, Any]


def _object(**fields: Schema) -> Schema:
    return {"type": "object", "properties": fields, "required": [*fields]}


def _list(items: Schema, most: int = KEYS_MAX) -> Schema:
    return {"type": "array", "items": items, "maxItems": most}


def _json(about: str, schema: Schema) -> Schema:
    return {"description": about, "content": {JSON: {"schema": schema}}}


def _parameter(name: str, place: str, about: str, **schema: object) -> Schema:
    named = {"name": name, "in": place, "required": place == "path"}
    return {**named, "description": about, "schema": TEXT | schema}


def _operation(
    name: str, summary: str, parameters: list[Schema], replies: Schema, body: Schema | None = None
) -> Schema:
    replies = replies | {"default": _json("The request failed.", ERROR)}
    operation = {"operationId": name, "summary": summary, "parameters": parameters, "responses": replies}
    return operation if body is None else {**operation, "requestBody": body | {"required": True}}


TEXT: Final[Schema] = {"type": "string"}
OR_NULL: Final[Schema] = {"type": ["string", "null"]}
KEY: Final = TEXT | {"description": "Percent-encoded bytes."}
VALUE: Final = TEXT | {"contentEncoding": "base64"}
ERROR: Final = _object(error=TEXT, reason=TEXT, applied={"enum": ["no", "maybe"]})
WRITE: Final = {
    "oneOf": [_object(op={"const": "put"}, key=KEY, value=VALUE), _object(op={"const": "delete"}, key=KEY)]
}


def _feed_paths(span: list[Schema]) -> Schema:
    number, fields = {"type": "integer"}, {"type": "object", "additionalProperties": VALUE | OR_NULL}
    change = _object(
        key=KEY,
        value=VALUE | OR_NULL,
        tag=number,
        expires_ms=number,
        fields=fields,
        replaced={"type": "boolean"},
    )
    replies = {
        "200": {
            "description": "Server-sent events. The schema is that of each message's data, and its id is a "
            "cursor. The last event may be `end`, or `failed` with an error.",
            "content": {"text/event-stream": {"schema": _object(changes={"type": "array", "items": change})}},
        },
        "410": _json("Changes after the cursor are gone.", ERROR),
    }
    feed = [
        *span,
        _parameter("follow", "query", "Wait for new changes. Default: true.", type="boolean"),
        _parameter("after", "query", "A cursor. Default: start with the present items."),
        _parameter("Last-Event-ID", "header", "A cursor, which overrides any other."),
    ]
    cursor = {"description": "A cursor.", "content": {"text/plain": {"schema": TEXT}}}
    seconds = _parameter("seconds", "query", "0 turns it off.", type="number", minimum=0) | {"required": True}
    return {
        "/changes": {
            "get": _operation("changes", "Read a change feed.", feed, replies),
            "post": _operation(
                "changesAfter", "Read a change feed from a long cursor.", feed, replies, cursor
            ),
        },
        "/changes/retention": {
            "put": _operation(
                "retainChanges", "Keep a span's changes.", [*span, seconds], {"204": {"description": "Set."}}
            )
        },
    }


def document() -> Schema:
    key = _parameter("key", "path", "1 to 4,096 bytes.")
    once = _parameter(
        "Idempotency-Key", "header", "A repeat is not applied again.", maxLength=IDEMPOTENCY_BYTES_MAX
    )
    consistency = _parameter(
        "consistency", "query", "Default: linearizable.", enum=["linearizable", "lease", "stale"]
    )
    span = [
        _parameter("start", "query", "The first key."),
        _parameter("end", "query", "The first key that is left out."),
        _parameter("limit", "query", "Items in the page. Default: 100.", type="integer", minimum=1),
    ]
    raw = {"description": "The value.", "content": {"application/octet-stream": {}}}
    done = {"204": {"description": "Applied."}}
    page = _json("A page.", _object(items=_list(_object(key=KEY, value=VALUE)), next=KEY | OR_NULL))
    outcomes = _object(failed={"type": "integer"}, results=_list(_object(ok={"type": "boolean"}), WRITES_MAX))
    batch = {
        "if": _list(_object(key=KEY, value=VALUE | OR_NULL)),
        "writes": _list(WRITE),
        "reads": _list(KEY),
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "multiraft key-value store", "version": "1"},
        "security": [{"token": []}, {}],
        "components": {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "paths": {
            "/kv/{key}": {
                "get": _operation("get", "Read a value.", [key, consistency], {"200": raw}),
                "put": _operation("put", "Write a value.", [key, once], done, raw),
                "delete": _operation("delete", "Delete a key.", [key, once], done),
            },
            "/kv": {
                "get": _operation("scan", "Read keys in order.", [*span, consistency], {"200": page}),
                "post": _operation(
                    "writeMany",
                    "Apply many writes, each with its own outcome.",
                    [once],
                    {"200": _json("All were applied.", outcomes), "207": _json("Some failed.", outcomes)},
                    _json("The writes.", _list(WRITE, WRITES_MAX)),
                ),
            },
            **_feed_paths(span[:2]),
            "/batch": {
                "post": _operation(
                    "batch",
                    "Check conditions and write or read any keys, atomically.",
                    [once],
                    {
                        "200": _json("The values of `reads`.", _object(values=_list(VALUE | OR_NULL))),
                        "412": _json("A condition is false.", ERROR),
                    },
                    _json("Either `writes` or `reads`.", {"type": "object", "properties": batch}),
                )
            },
        },
    }
