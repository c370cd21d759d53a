"""The names of the registry's keys in Redis.

In a cluster, a function can access only keys with the same hash tag (the part in braces):

    mq:{<mesh>:<service>}:...   one service's records: lua/service/common.lua
    mq:{<mesh>:<service>}/...   its records that only operators can write (core/acl/permissions.py)
    mq:{<mesh>}:...             mesh-wide state: lua/mesh/common.lua
    mq:{<mesh>:}:...            keys with an empty service name, which no service's Redis user can write
"""

from meshq.interfaces import BroadcastChannel


class RegistryKeys:
    """The Redis key names of a mesh's registry. A list of keys is in the order of a Lua script's KEYS."""

    def __init__(self, mesh: str) -> None:
        self._mesh_name = mesh
        self.state_key = f"mq:{{{mesh}}}:state"
        self.change_log_key = f"mq:{{{mesh}}}:log"
        self.service_list_key = f"mq:{{{mesh}}}:services"
        self.mesh_keys = [self.state_key, self.change_log_key, self.service_list_key]
        self.overflow_index_key = f"mq:{{{mesh}}}:overflows"
        self.installation_key = f"mq:{{{mesh}}}:installation"
        self.acl_test_lease_key = f"mq:{{{mesh}:}}:lease"
        """A dummy lease key. read_changes.lua checks write access to it to find out if the user can write all leases.
        """
        self.broadcast_keys = {
            BroadcastChannel.ACTIVATIONS: f"mq:{{{mesh}}}:activations",
            BroadcastChannel.SCALING_DECISIONS: f"mq:{{{mesh}:}}:decisions",
            BroadcastChannel.RESERVATIONS: f"mq:{{{mesh}:}}:reservations",
            BroadcastChannel.TAP_PERMITS: f"mq:{{{mesh}:}}:permits",
        }
        """The stream key of each broadcast channel. A service's Redis user can write only to the activations stream."""

    def service_keys(self, service: str) -> list[str]:
        names = ("inst", "lease", "evicted", "ready", "expiries", "info", "unlogged", "reports", "paused")
        return [f"mq:{{{self._mesh_name}:{service}}}:{name}" for name in names]

    def service_and_policy_keys(self, service: str) -> list[str]:
        names = ("policy", "pauses", "purges", "allow")
        operator_keys = (f"mq:{{{self._mesh_name}:{service}}}/{name}" for name in names)
        return [*self.service_keys(service), *operator_keys]

    def permanent_keys(self, service: str) -> list[str]:
        """Return all keys of a service that do not expire by themselves."""
        return [*self.service_and_policy_keys(service), self.subscription_keys(service)[-1]]

    def queue_depths_key(self, scope: str) -> str:
        """Return the key of a queue depth report. `scope` is a service (`orders`) or a major version (`orders.v2`)."""
        service, _, _ = scope.partition(".")
        return f"mq:{{{self._mesh_name}:{service}}}:depths:{scope}"

    def overflows_key(self, caller: str) -> str:
        return f"mq:{{{self._mesh_name}:{caller}}}:overflows"

    def retries_key(self, service: str) -> str:
        return f"mq:{{{self._mesh_name}:{service}}}:retries"

    def caller_keys(self, service: str) -> list[str]:
        return [f"mq:{{{self._mesh_name}:{service}}}:callers"]

    def subscription_keys(self, service: str) -> list[str]:
        return [*self.service_keys(service), f"mq:{{{self._mesh_name}:{service}}}:subscriptions"]

    def subscriber_keys(self, service: str) -> list[str]:
        return [*self.subscription_keys(service), f"mq:{{{self._mesh_name}:{service}}}:subscribers"]
