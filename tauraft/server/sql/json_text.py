"""Makes the bytes in the JSON of ``history`` readable for queries.

The stored JSON escapes every byte of a value if one of them needs it, and uses base64 for a large value
(``sql.columns``). That is fast to write, but ``LIKE`` finds nothing in it. The view therefore rewrites such strings when
a query reads them, which works for the files of every release and costs writers nothing.

The result is still DuckDB's text form of a BLOB, because programs cast it to BLOB. That cast accepts only ASCII, so an
accented letter stays escaped. The macro ``text_of`` decodes it.
"""

from __future__ import annotations

from typing import Final

# These patterns match JSON text, in which each backslash is doubled. A token includes the colon after a field's name,
# so that a name never passes for bytes.
_TOKEN: Final = r'"(?:[^"\\]|\\.)*":?|[^"]+'
_ESCAPED: Final = r'"(?:\\\\x[0-9a-f]{2})+"'
_BASE64: Final = r'"\\\\b64:[A-Za-z0-9+/]+=*"'
# Escaped bytes are rewritten only if they have both kinds. Without the first kind, they were a str that merely looks
# like bytes. Without the second, they have nothing to search for.
_NEEDS_ESCAPE: Final = "x(?:[0189a-f].|5c|7f)"
_READABLE: Final = "x(?:0[9ad]|[2-7].)"


def _unescaped(text: str, characters: str) -> str:
    for character in characters:
        text = rf"replace({text}, '\x{ord(character):02X}', chr({ord(character)}))"
    return text


# DuckDB escapes these characters when it casts a BLOB to text, although its cast to BLOB accepts them as they are.
_AS_TEXT: Final = _unescaped("CAST(bytes AS VARCHAR)", "\"'\t\n\r")
# A large binary value stays in base64, because its escapes would make a result up to four times as large.
_LARGE_TEXT: Final = "list_filter([try(decode(from_base64(token[8:-2])))], lambda text: NOT contains(text, chr(0)))[1]"

# These statements run once, when the database is created.
MACROS: Final = rf"""
    CREATE MACRO text_of(shown) AS try(decode(CAST(shown AS BLOB)));
    CREATE MACRO tauraft_bytes_to_json(bytes) AS CAST(to_json({_AS_TEXT}) AS VARCHAR);
    CREATE MACRO tauraft_readable_token(token) AS CASE
        WHEN NOT starts_with(token, '"\\') THEN token
        WHEN regexp_full_match(token, '{_ESCAPED}')
            AND regexp_matches(token, '{_NEEDS_ESCAPE}') AND regexp_matches(token, '{_READABLE}')
            THEN tauraft_bytes_to_json(unhex(replace(token[2:-2], '\\x', '')))
        WHEN regexp_full_match(token, '{_BASE64}')
            THEN coalesce(tauraft_bytes_to_json(encode({_LARGE_TEXT})), token)
        ELSE token END;
"""


def searchable(column: str) -> str:
    """Return the SQL expression that shows the stored row in ``column`` as the ``value`` of ``history``."""
    tokens = f"list_transform(regexp_extract_all({column}, '{_TOKEN}'), lambda token: tauraft_readable_token(token))"
    return (
        rf"""CAST(CASE WHEN contains({column}, '"\\') THEN array_to_string({tokens}, '') ELSE {column} END AS JSON)"""
    )
