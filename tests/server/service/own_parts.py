"""What the fake replicas share."""

from tauraft.protocol.calls import VersionStanding
from tauraft.server.replica.gate import Gate


class OwnParts:
    """Lets one object play all the parts of a ``ServedReplica`` except its machine. No deployment is ever under way."""

    roster = availability = intake = admission = leading = property(lambda self: self)
    maintenance = upgrades = releases = roster
    unavailable_reason = ""
    gate = Gate()
    read_lag_ns = 0
    is_level_too_low = False

    @property
    def is_leader(self):
        return self.leader is not None

    def attend(self):
        pass

    def version_standing(self, name):
        return VersionStanding()

    def awaited_code(self, payload, *, needs_leader):
        return ""

    def is_awaited_by(self, payload):
        return False

    def add_listener(self, listener):
        self._listeners.append(listener)

    def remove_listener(self, listener):
        self._listeners.remove(listener)
