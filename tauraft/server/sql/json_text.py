"""Makes the bytes in the JSON of ``history`` readable for queries.

The stored JSON uses base64 for a large value (``sql.columns``). It escapes every byte of a nested value if one of them needs
it, as releases up to 762457d did for all values. ``LIKE`` finds nothing in such strings, so the view rewrites them when a
query reads them.

The result is still DuckDB's text form of a BLOB, because programs cast it to BLOB. That cast accepts only ASCII, so an
accented letter stays escaped. The macro ``text_of`` decodes it.
"""

from __future__ import annotations

import json
from typing import Final

# These patterns match the content of a JSON string, in which each backslash is doubled.
_MORE: Final = r"(?:\\\\x[89ab][0-9a-f])"
_ESCAPED: Final = (  # UTF-8 text, of which every byte is escaped
    rf"(?:\\\\x(?:[0-7][0-9a-f]|[cd][0-9a-f]{_MORE}|e[0-9a-f]{_MORE}{{2}}|f[0-4]{_MORE}{{3}}))+"
)
_BASE64: Final = r"\\\\b64:(?:[A-Za-z0-9+/]{4})+(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"
# Escaped bytes are rewritten only if they have both kinds. Without the first kind, they were a str that merely looks
# like bytes. Without the second, they have nothing to search for.
_NEEDS_ESCAPE: Final = "x(?:[0189a-f].|5c|7f)"
_READABLE: Final = "x(?:0[9ad]|[2-7].)"
# A large value is converted in pieces, because DuckDB keeps the result of every step for 2,048 inputs at once.
_PIECE: Final = "[A-Za-z0-9+/=]{4,400}"
# A large value stays in base64 if its start has a byte that does not occur in text. Escapes would triple its size.
_START: Final = r"\\\\b64:((?:[A-Za-z0-9+/]{4}){1,100})"
_NOT_TEXT: Final = r"\\x(?:0[0-8]|C[01]|F[5-9A-F])"


def _escaped(blob: str) -> str:
    """Return the SQL expression that writes a BLOB as the content of a JSON string."""
    text = rf"replace(CAST({blob} AS VARCHAR), '\', '\\')"
    # DuckDB escapes these characters when it casts a BLOB to text, although its cast to BLOB accepts them as they are.
    for character in "\"'\t\n\r":
        in_json = json.dumps(character)[1:-1].replace("'", "''")
        text = rf"replace({text}, '\\x{ord(character):02X}', '{in_json}')"
    return text


# These statements run once, when the database is created.
MACROS: Final = rf"""
    CREATE MACRO text_of(shown) AS try(decode(CAST(shown AS BLOB)));
    CREATE MACRO tauraft_escaped(bytes) AS {_escaped("bytes")};
    CREATE MACRO tauraft_has_large_text(stored) AS list_contains(list_transform(
        regexp_extract_all(stored, '{_START}', 1),
        lambda start: regexp_matches(CAST(from_base64(start) AS VARCHAR), '{_NOT_TEXT}')
    ), false);
    CREATE MACRO tauraft_readable_token(token) AS CASE
        WHEN NOT starts_with(token, '\\') THEN token
        WHEN regexp_full_match(token, '{_ESCAPED}')
            AND regexp_matches(token, '{_NEEDS_ESCAPE}') AND regexp_matches(token, '{_READABLE}')
            THEN tauraft_escaped(unhex(replace(token, '\\x', '')))
        WHEN regexp_full_match(token, '{_BASE64}') AND tauraft_has_large_text(token)
            THEN array_to_string(list_transform(
                regexp_extract_all(token, '{_PIECE}'), lambda piece: tauraft_escaped(from_base64(piece))
            ), '')
        ELSE token END;
"""


def searchable(column: str) -> str:
    """Return the SQL expression that shows the stored row in ``column`` as the ``value`` of ``history``."""
    # The text is split at its quotes, which is much faster than a pattern. Escaped quotes and those that end a field's
    # name are hidden meanwhile, behind characters that JSON cannot contain.
    hidden = rf"""replace(replace({column}, '\"', chr(1)), '":', chr(2))"""
    tokens = f"""list_transform(string_split({hidden}, '"'), lambda token: tauraft_readable_token(token))"""
    joined = rf"""replace(replace(array_to_string({tokens}, '"'), chr(2), '":'), chr(1), '\"')"""
    return rf"""CAST(CASE
        WHEN NOT contains({column}, '"\\') THEN {column}
        WHEN regexp_matches({column}, '"{_ESCAPED}"') OR tauraft_has_large_text({column}) THEN {joined}
        ELSE {column} END AS JSON)"""
