"""Discovers nodes through DNS: every address that ``dns:NAME:PORT`` resolves to is a peer.

This module only determines the host names and ports. Formation resolves them to addresses (A and AAAA records, the
hosts file), as it does for names in ``peers=``. There are three forms:

- ``dns:NAME:PORT`` uses that name and port.
- ``dns:NAME`` uses the targets of the SRV records ``_tauraft._tcp.NAME``, which Kubernetes creates for a port named
  ``tauraft``. If there are none, it uses NAME with this node's own port. A NAME that begins with ``_`` is taken as the
  full name of the SRV records.
- ``dns`` does the same for the headless service of this pod. In a StatefulSet, ``hostname -f`` prints
  ``POD.SERVICE.NAMESPACE.svc...``.

SRV records are queried repeatedly with backoff, because hosts come and go. A name server that fails or hangs is not
fatal: the query is retried, and one warning is logged.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from tauraft.discovery.discovery import Found, Way
from tauraft.engine.resolver import look_up
from tauraft.limits import MAX_MET
from tauraft.util.addresses import is_name, normal
from tauraft.util.host_faults import ShortageLog
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from dns.resolver import Resolver

log = get_logger("tauraft.discovery")

# A name server may return cached answers of this age (30 s in Kubernetes). A new node may therefore stay unknown for a
# long time, so formation waits this long, or for ``bootstrap_timeout`` if that is shorter.
CACHED_S: Final = 30.0
# The timeouts of an SRV query: for one name server, and for all of them together. resolv.conf lists up to three
# servers, and the first may be down.
SERVER_S: Final = 1.0
ANSWER_S: Final = 4.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 2.0, 60.0


class DnsWay(Way):
    @staticmethod
    def check(way: str) -> str:
        _, colon, place = way.partition(":")
        if not colon:
            return way
        try:
            address = normal(place if ":" in place else f"{place}:0")
        except ValueError as error:
            raise ValueError(f"'{way}' is not of the form dns:NAME or dns:NAME:PORT: {error}") from None
        if not is_name(address):
            raise ValueError(f"'{way}' contains an IP address instead of a host name; put IP addresses in peers=")
        return way

    @staticmethod
    def leads_elsewhere(place: str) -> bool:
        return place.partition(":")[0] != "localhost"

    def discoverer(self, place: str, namespace: str, keys: Sequence[bytes]) -> DnsDiscoverer:
        return DnsDiscoverer(place)


class NoAnswer(Exception):
    """Raised when a DNS lookup fails. The message is the reason, worded to be embedded in a log line."""


Services: TypeAlias = Callable[[str], Sequence[tuple[str, int]]]


def services(name: str, resolver: Resolver | None = None) -> Sequence[tuple[str, int]]:
    """Query the SRV records of ``name``, and return their hosts and ports. This call blocks.

    Raises ``NoAnswer`` if no name server answers. If ``resolver`` is None, the host's DNS configuration is used.
    """
    import dns.exception
    import dns.resolver

    try:
        resolver = resolver or dns.resolver.Resolver()
        resolver.timeout = SERVER_S
        found = resolver.resolve(name, "SRV", search=True, lifetime=ANSWER_S)
    except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
        return []
    except dns.exception.Timeout as error:
        raise NoAnswer(f"no name server answered within {ANSWER_S:g} s") from error
    except (dns.exception.DNSException, OSError) as error:
        raise NoAnswer(f"the DNS query for SRV records failed ({error})") from error
    return [(record.target.to_text(omit_final_dot=True), record.port) for record in found]


def headless_service() -> str:
    """Return the name of the Kubernetes headless service that this pod belongs to. This call blocks.

    Raises ``NoAnswer`` if this host is not a pod of a StatefulSet.
    """
    import dns.exception
    import dns.resolver

    try:
        full_name = socket.getaddrinfo(socket.gethostname(), None, flags=socket.AI_CANONNAME)[0][3]
        domains = [domain.to_text(omit_final_dot=True) for domain in dns.resolver.Resolver().search]
    except (dns.exception.DNSException, OSError) as error:
        raise NoAnswer(f"this host's fully qualified name cannot be resolved ({error})") from error
    return service_of(full_name, domains)


def service_of(full_name: str, domains: Sequence[str]) -> str:
    """Derive the name of a Kubernetes service from the fully qualified name of one of its pods.

    For example, ``app-0.app.default.svc.cluster.local`` gives ``app.default.svc.cluster.local``.

    Raises ``NoAnswer`` unless the result is a subdomain of one of the DNS search ``domains``. For example,
    ``web1.example.com`` with the search domain ``example.com`` is an ordinary host, and belongs to no service.
    """
    service = full_name.rstrip(".").partition(".")[2]
    if not any(service.endswith(f".{domain}") for domain in domains if domain):
        raise NoAnswer(
            f"this host is not a pod of a StatefulSet with a headless service: `hostname -f` prints {full_name!r}"
        )
    return service


class DnsDiscoverer:
    name = "dns"
    minimum_s = CACHED_S

    def __init__(
        self,
        place: str,
        *,
        services: Services = services,
        headless_service: Callable[[], str] = headless_service,
    ) -> None:
        """Create a discoverer. ``place`` is the text after ``dns:``, in one of the forms that the module describes.

        ``services`` looks up SRV records, and ``headless_service`` finds the name of this pod's Kubernetes service.
        Both functions block, so they are called in a worker thread.
        """
        self._name, _, port = place.partition(":")
        self._services, self._headless_service = services, headless_service
        self._own_port = ""
        self._addresses = [normal(place)] if port else []
        self._is_complete = bool(port)
        self._has_complained = False

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Remember this node's port. Nothing is published, because the DNS records are managed outside tauraft."""
        self._own_port = next((address.split("/")[4] for address in addresses), "")

    async def withdraw(self) -> None: ...

    def look(self) -> Sequence[Found]:
        return [Found(None, (address,)) for address in self._addresses]

    async def find(self) -> AsyncIterator[Found]:
        told, pause_s = set[Found](), _FIRST_PAUSE_S
        shortages = ShortageLog(log, "look for other nodes in DNS")
        while True:
            if not self._is_complete:
                with shortages.tolerated():
                    await self._ask()
            for found in self.look():
                if found not in told:
                    told.add(found)
                    pause_s = _FIRST_PAUSE_S
                    yield found
            if self._is_complete:
                return
            await trio.sleep(pause_s)
            pause_s = min(pause_s * 1.5, _LONGEST_PAUSE_S)

    async def _ask(self) -> None:
        hosts: Sequence[tuple[str, int]] = ()
        try:
            if not self._name:
                self._name = await look_up(self._headless_service)
            wanted = self._name if self._name.startswith("_") else f"_tauraft._tcp.{self._name}"
            hosts = await look_up(lambda: self._services(wanted))
        except NoAnswer as error:
            if not self._has_complained:
                self._has_complained = True
                log.warning(
                    "discovery by dns: %s; retrying. To skip the SRV lookup, use a name that resolves to all hosts "
                    "and add the port, as in dns:%s:4001",
                    error,
                    self._name or "NAME",
                )
            if self._addresses:
                return  # a failed lookup does not show that the records are gone
        places = [f"{host}:{port}" for host, port in hosts[:MAX_MET]]
        if not places and self._name and not self._name.startswith("_") and self._own_port:
            places = [f"{self._name}:{self._own_port}"]
        addresses = []
        for place in places:
            try:
                addresses.append(normal(place))
            except ValueError:  # a DNS answer may contain anything
                log.debug("ignoring %s from an SRV record, because it is not a valid address", place)
        self._addresses = addresses or self._addresses
