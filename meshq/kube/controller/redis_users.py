"""Reconciles the users of each Redis server on its own, so that one server's outage does not stop provisioning.

No queue of missed changes is needed. A server that returns or is new has no listing, so it is listed, loses its obsolete
users, and gets all desired users written once.
"""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from meshq.kube.controller.cluster import ErrorLog
from meshq.registry.redis.administration import RedisServerAdmin, RedisUserAdmin, UserRules

logger = logging.getLogger(__name__)

RETRY_INTERVAL_SECONDS = 1.0
"""Interval between attempts to reach a missed server."""


@dataclass(slots=True)
class _Listing:
    """The users of one server."""

    rules_by_user: dict[str, str] = field(default_factory=dict)
    written_rules: dict[str, tuple[tuple[str, ...], str]] = field(default_factory=dict)
    """The rules last written for each user, and the normalised form in which the server then listed them."""


class RedisUsers:
    """The users of the Redis servers that respond. Call `refresh` first.

    Methods raise `OSError` only if they fail on every server.
    """

    def __init__(self, admin: RedisUserAdmin) -> None:
        self._admin = admin
        self.is_cluster = admin.is_cluster
        self._listings: dict[str, _Listing] = {}
        self._errors = ErrorLog()

    async def refresh(self, *, force: bool) -> None:
        """List the users of each server whose user names have changed or, with `force`, of all servers."""

        async def refresh_server(server: RedisServerAdmin) -> _Listing:
            listing = self._listings.get(server.name, _Listing())
            if force or await server.list_user_names() != listing.rules_by_user.keys():
                listing.rules_by_user = await server.list_users()
            return listing

        await self._admin.discover_servers()
        self._listings = await self._admin.run_on_servers(refresh_server)

    def get_rules(self, user: str) -> list[str]:
        """Return the user's rules on each server that has it."""
        return [listing.rules_by_user[user] for listing in self._listings.values() if user in listing.rules_by_user]

    async def remove(self, is_obsolete: Callable[[str, str], bool]) -> None:
        """Remove users. `is_obsolete` takes a user's name and its rules on one server."""

        async def remove_from_server(server: RedisServerAdmin) -> _Listing:
            listing = self._listings[server.name]
            obsolete_users = [user for user, rules in listing.rules_by_user.items() if is_obsolete(user, rules)]
            await _update_server(server, listing, put={}, remove=obsolete_users)
            return listing

        self._listings = await self._admin.run_on_servers(remove_from_server)

    async def put(self, desired_users: UserRules) -> None:
        """Write the users that are missing or have changed since they were last written."""

        async def put_on_server(server: RedisServerAdmin) -> _Listing:
            listing = self._listings[server.name]
            outdated_users = {
                user: rules
                for user, rules in desired_users.items()
                if listing.written_rules.get(user) != (rules, listing.rules_by_user.get(user))
            }
            await _update_server(server, listing, put=outdated_users, remove=())
            listing.written_rules = {
                user: (rules, listing.rules_by_user[user])
                for user, rules in desired_users.items()
                if user in listing.rules_by_user
            }
            return listing

        self._listings = await self._admin.run_on_servers(put_on_server)

    async def retry_missed_servers(self, on_return: Callable[[], None]) -> float:
        """Log the missed servers, and call `on_return` if one responds again. Return the seconds until the next call.

        Run it in its own task, because it waits for servers that hang.
        """
        for error in self._admin.missed_servers.values():
            self._errors.add(f"{error}; its users will be updated when it returns; {self._admin.removal_hint}")
        self._errors.flush()
        for name in await self._admin.retry_missed_servers():
            logger.info("Redis at %s responds again; updating its users", name)
            on_return()
        return RETRY_INTERVAL_SECONDS


async def _update_server(
    server: RedisServerAdmin, listing: _Listing, *, put: UserRules, remove: Collection[str]
) -> None:
    if put or remove:
        await server.update_users(put=put, remove=remove)
        listing.rules_by_user = await server.list_users()
