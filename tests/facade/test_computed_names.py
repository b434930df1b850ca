"""Locks, semaphores and read-write locks decorate functions, with a literal name or one computed from the arguments."""

import asyncio
import functools
import inspect

import pytest

import tauraft
from tauraft.holds.computed import NameFunction
from tauraft.testing import AsyncMemoryCluster, MemoryCluster


@pytest.fixture(scope="module")
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def charge(self, user, region="eu", *extra, amount=1, **options):
    pass


@pytest.mark.parametrize(
    ("compute", "expected"),
    [
        (lambda user: user, "ada"),
        (lambda region, user: (region, user), ("eu", "ada")),
        (lambda user, region="us": region, "eu"),
        (lambda *, amount: amount, 1),
        (lambda user, /: user, "ada"),
        (lambda user, *rest: (user, rest), ("ada", ("me", "eu"))),
        (lambda user, **rest: rest, {"self": "me", "region": "eu", "amount": 1}),
        (lambda *args, **kwargs: (args, kwargs), (("me", "ada", "eu"), {"amount": 1})),
        (lambda a, b, c, amount: (b, c), ("ada", "eu")),
        (lambda: "constant", "constant"),
        ("{1}/{2}".format, "ada/eu"),
    ],
)
def test_equivalent_calls_give_the_name_function_the_same_arguments(compute, expected):
    name = NameFunction(compute, charge)
    assert name(("me", "ada"), {}) == expected
    assert name(("me",), {"user": "ada"}) == expected
    assert name(("me", "ada", "eu"), {"amount": 1}) == expected


def test_variable_arguments_reach_the_name_function():
    name = NameFunction(lambda self, user, region, amount, *more, **options: (more, options), charge)
    assert name(("me", "ada", "us", 7), {"dry": True}) == ((7,), {"dry": True})
    assert NameFunction(lambda tenant: tenant, lambda **options: None)((), {"tenant": "t"}) == "t"


def test_a_decorator_underneath_may_supply_an_argument():
    def save(connection, user):
        pass

    injected = functools.wraps(save)(lambda user: save("connection", user))
    assert NameFunction(lambda user: user, injected)(("ada",), {}) == "ada"


def test_a_method_holds_the_lock_of_its_arguments_during_each_call(cluster):
    class Accounts:
        tenant = "acme"

        @cluster.lock(lambda self, user: f"{self.tenant}/{user}", reason="billing", timeout=0)
        def charge(self, user, amount=1):
            """Charge a user."""
            return [cluster.lock(name).info().reason for name in ("acme/ada", "acme/bob")]

    assert Accounts().charge("ada") == ["billing", None]
    with cluster.lock("acme/ada"):
        assert Accounts().charge(amount=2, user="bob") == [None, "billing"]
        with pytest.raises(tauraft.WaitTimeout, match="acme/ada"):
            Accounts().charge("ada")
    assert Accounts.charge.__doc__ == "Charge a user."
    assert str(inspect.signature(Accounts.charge)) == "(self, user, amount=1)"


def test_a_literal_name_keeps_its_braces(cluster):
    @cluster.lock("user/{user}")
    def work(user):
        return cluster.lock("user/{user}").locked(), cluster.lock("user/ada").locked()

    assert work("ada") == (True, False)


def test_a_computed_reentrant_lock_allows_recursion(cluster):
    @cluster.lock(lambda tree: tree, reentrant="thread", timeout=0)
    def walk(tree, depth):
        return walk(tree, depth - 1) if depth else cluster.lock(tree).locked()

    assert walk("oak", 2)
    assert not cluster.lock("oak").locked()


@pytest.mark.parametrize("name", ["n/1", lambda key: f"n/{key}"], ids=["literal", "computed"])
def test_every_kind_of_lock_is_held_during_the_call_and_released_after_an_exception(cluster, name):
    names = ["n/0", name] if isinstance(name, str) else lambda key: ["n/0", name(key)]
    cases = [
        (cluster.semaphore(name, 2), lambda: cluster.semaphore("n/1", 2).info().available == 1),
        (cluster.rwlock(name).read, lambda: bool(cluster.rwlock("n/1").info().readers)),
        (cluster.rwlock(name).write, lambda: cluster.rwlock("n/1").info().writer is not None),
        (cluster.lock_all(names), cluster.lock("n/1").locked),
    ]
    for decorator, is_held in cases:

        @decorator
        def fail(key, is_held=is_held):
            raise KeyError(is_held())

        with pytest.raises(KeyError, match="True"):
            fail(1)
        assert not is_held()


@pytest.mark.backend("asyncio")
async def test_tasks_with_the_same_name_take_turns_and_others_do_not_wait():
    async with AsyncMemoryCluster() as cluster:
        entered, may_leave = asyncio.Queue(), asyncio.Event()

        @cluster.lock(lambda user: f"user/{user}")
        async def work(user):
            entered.put_nowait(user)
            await may_leave.wait()
            return user

        assert inspect.iscoroutinefunction(work)
        calls = asyncio.gather(work("ada"), work("ada"), work(user="bob"))
        assert {await entered.get(), await entered.get()} == {"ada", "bob"}
        assert (len((await cluster.lock("user/ada").info()).waiters), entered.empty()) == (1, True)
        may_leave.set()
        assert await calls == ["ada", "ada", "bob"]


async def later(user):
    return user


@pytest.mark.parametrize(
    ("compute", "error", "text"),
    [
        (lambda user: 7, TypeError, r"name function of .*work\(\) must return a str, got int"),
        (lambda user: None, TypeError, "got NoneType"),
        (lambda user: later(user), TypeError, "got coroutine"),
        (lambda user: "", tauraft.InvalidArgument, "must not be empty"),
        (lambda user: {}[user], KeyError, "ada"),
    ],
)
def test_the_function_does_not_run_without_a_valid_name(cluster, compute, error, text):
    @cluster.lock(compute)
    def work(user):
        pytest.fail("it ran")

    with pytest.raises(error, match=text):
        work("ada")


def test_lock_all_refuses_a_name_function_that_returns_a_single_str(cluster):
    with pytest.raises(TypeError, match="must return a list or tuple of str, got str"):
        cluster.lock_all(lambda user: user)(lambda user: None)("ada")


def test_mistakes_are_reported_when_the_function_is_decorated(cluster):
    with pytest.raises(TypeError, match=r"takes \(usr\), which does not match .*\(self, user\)"):
        cluster.lock(lambda usr: usr)(lambda self, user: None)
    with pytest.raises(TypeError, match="name function must be a plain function"):
        cluster.lock(later)
    with pytest.raises(TypeError, match="coroutine function"):
        cluster.lock(lambda user: user)(later)
    with pytest.raises(tauraft.InvalidArgument, match="ttl"):
        cluster.lock(str, ttl=-1)
    with pytest.raises(tauraft.InvalidArgument, match="permits"):
        cluster.semaphore(str, 0)


def test_a_call_with_wrong_arguments_names_the_decorated_function(cluster):
    with pytest.raises(TypeError, match=r"charge\(\): missing a required argument: 'user'"):
        cluster.lock(lambda user: user)(charge)("me")


def test_a_computed_name_cannot_be_used_without_decorating(cluster):
    for handle in (cluster.lock(str), cluster.lock_all(list), cluster.semaphore(str, 1), cluster.rwlock(str)):
        with pytest.raises(TypeError, match="can only be used as a decorator"), handle:
            pass
        with pytest.raises(AttributeError, match="'acquire' is not possible"):
            handle.acquire()


@pytest.mark.parametrize("arguments", [(), (1,), (1, 2)])
def test_a_decorator_without_parentheses_raises_an_error_with_the_cause(cluster, arguments):
    @cluster.lock
    def work(*arguments):
        pass

    with pytest.raises(TypeError, match=r"write @cluster.lock\(NAME\)"):
        work(*arguments)
