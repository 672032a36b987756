"""Tells builds of one version of SQLite apart, as far as they can give different results."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from hashlib import sha256
from typing import Final

DECISIVE: Final = re.compile(
    r"(ENABLE_(FTS5|ICU|MATH_FUNCTIONS|PERCENTILE|UPDATE_DELETE_LIMIT|ORDERED_SET_AGGREGATES|OFFSET_SQL_FUNC)"
    r"|OMIT_(?!AUTOINIT|DEPRECATED|LOAD_EXTENSION|LOOKASIDE|SHARED_CACHE)\w+|DQS|SOUNDEX|CASE_SENSITIVE_LIKE"
    r"|LIKE_DOESNT_MATCH_BLOBS|MAX_(COLUMN|COMPOUND_SELECT|EXPR_DEPTH|FUNCTION_ARG|LIKE_PATTERN_LENGTH"
    r"|SQL_LENGTH|TRIGGER_DEPTH|VARIABLE_NUMBER))(=.*)?"
)
"""Compile options that decide which statements are accepted, or what they do."""


def own_build() -> str:
    with closing(sqlite3.connect(":memory:")) as db:
        options = sorted(each for (each,) in db.execute("PRAGMA compile_options") if DECISIVE.fullmatch(each))
    return sha256(" ".join(options).encode()).hexdigest()[:6]
