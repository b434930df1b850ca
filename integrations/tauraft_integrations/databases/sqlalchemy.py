"""Reports the statements, commits and rollbacks of SQLAlchemy's connections and sessions, through its public events.

Any thread or task can end such a transaction, as a FastAPI dependency does, so it keeps no hold. A session counts as a
transaction of its own, because it has changes that it has not sent to its connection yet.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from tauraft import errors
from tauraft.handle import DatabaseTransaction

# Older versions lack events and attributes that the hooks need. Their programs must still be able to acquire holds.
OLDEST_VERSION: Final = (1, 4, 24)

_sqlalchemy: Final = import_module("sqlalchemy")
_transactions: Final[WeakKeyDictionary[Any, DatabaseTransaction]] = WeakKeyDictionary()  # by ``_key``


def _key(owner: Any) -> Any:
    """Return what identifies the transaction of a session or connection.

    A connection cannot stand for its transaction, because ``execution_options`` returns a copy of it in SQLAlchemy 1.4.
    """
    return (owner.get_transaction() or owner) if isinstance(owner, _sqlalchemy.engine.Connection) else owner


def _executed(connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
    transaction = _transactions.get(_key(connection))
    if transaction is None:
        if not DatabaseTransaction.may_be_tied() or not connection.in_transaction() or _is_autocommit(connection):
            return
        transaction = _transactions[_key(connection)] = DatabaseTransaction("SQLAlchemy")
    transaction.executed(statement)


def _is_autocommit(connection: Any) -> bool:
    driver = connection.connection.dbapi_connection
    with suppress(AttributeError, NotImplementedError):  # SQLAlchemy before 2.0.43, or a dialect that cannot tell
        return bool(connection.dialect.detect_autocommit_setting(driver))
    level = connection.get_execution_options().get("isolation_level")
    return level == "AUTOCOMMIT" or getattr(driver, "autocommit", None) is True


def _commit(connection: Any) -> None:
    try:
        _check(connection)
    except errors.TauraftError:
        # SQLAlchemy assumes that a failed commit has ended the transaction, so the connection's next user would commit it.
        connection.dialect.do_rollback(connection.connection)
        raise
    finally:
        _end(connection)


def _check(owner: Any, *rest: Any) -> None:
    if (transaction := _transactions.get(_key(owner))) is not None:
        transaction.check()


def _end(owner: Any, *rest: Any) -> None:
    if (transaction := _transactions.pop(_key(owner), None)) is not None:
        transaction.end(is_committed=False)  # no hold is kept, so the outcome does not matter


def _session_used(session: Any, *rest: Any) -> None:
    if DatabaseTransaction.may_be_tied():
        if session not in _transactions:
            _transactions[session] = DatabaseTransaction("SQLAlchemy", has_writes=partial(_has_changes, ref(session)))
        _transactions[session].wrote()


def _has_changes(reference: ref[Any]) -> bool:
    session = reference()
    return session is not None and bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def _session_committed(session: Any) -> None:
    """Excuse the outer transaction that a test has bound the session to, and that the test will roll back."""
    if DatabaseTransaction.may_be_tied() and not session.in_nested_transaction():
        binds = [session.bind]
        with suppress(_sqlalchemy.exc.UnboundExecutionError, TypeError):  # a subclass may need to know the mapper
            binds.append(session.get_bind())
        for bind in binds:
            if isinstance(bind, _sqlalchemy.engine.Connection) and _key(bind) in _transactions:
                _transactions[_key(bind)].is_excused = True


def _session_ended(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _end(session)


def _install() -> None:
    listen, engine, session = (
        _sqlalchemy.event.listen,
        _sqlalchemy.engine.Engine,
        import_module("sqlalchemy.orm").Session,
    )
    listen(engine, "after_cursor_execute", _executed)
    listen(engine, "commit", _commit)
    listen(engine, "rollback", _end)
    listen(engine, "prepare_twophase", _check)
    listen(engine, "commit_twophase", _end)
    listen(engine, "rollback_twophase", _end)
    listen(session, "after_attach", _session_used)
    listen(session, "after_transaction_create", _session_used)
    listen(session, "do_orm_execute", lambda state: _session_used(state.session))
    listen(session, "before_flush", _check)
    listen(session, "after_soft_rollback", _end)  # even that of a savepoint discards all unsent changes
    listen(session, "after_commit", _session_committed)
    listen(session, "after_transaction_end", _session_ended)


if tuple(map(int, re.findall(r"\d+", _sqlalchemy.__version__)[:3])) >= OLDEST_VERSION:
    _install()
