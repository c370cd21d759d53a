"""Version selectors, such as `2`, `^2.1`, `~2.1.3`, `>=2.1,<3`, `2.3.1` and `latest`.

A partial version is a prefix: `2` matches every 2.x.y, and `2.1` every 2.1.y. A full version matches only itself,
with any build metadata unless it has its own.
Comma-separated comparators must all match. As in npm's semver, a pre-release matches only if the selector names a
pre-release of the same major.minor.patch, so `^2` never selects 2.4.0-rc.1 by surprise.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from meshq.core.names import (
    MAX_MAJOR_VERSION,
    InvalidNameError,
    Version,
    VersionSortKey,
    format_service,
    parse_service,
    parse_version,
    qualify,
)
from meshq.core.registry.capture import ServicePort

MAX_SELECTOR_LENGTH = 100
MAX_COMPARATORS = 8

_PARTIAL_VERSION_REGEX = re.compile(r"(0|[1-9]\d{0,9})(?:\.(0|[1-9]\d{0,9}))?", re.ASCII)
_COMPARATOR = re.compile(r"(\^|~|>=|<=|>|<|=)?(.+)", re.ASCII | re.DOTALL)


class VersionBound(NamedTuple):
    """One side of a range: the versions above `version` if `is_lower`, else those below."""

    version: Version
    is_lower: bool
    inclusive: bool

    def matches(self, key: VersionSortKey) -> bool:
        bound_key = self.version.sort_key()
        if key == bound_key:
            return self.inclusive
        return key > bound_key if self.is_lower else key < bound_key


class Selector(NamedTuple):
    """A version selector: the part of an address after the @. Messages carry its `text`."""

    text: str
    bounds: tuple[VersionBound, ...] = ()
    major: int | None = None
    """The major version if the selector is only that, as in `2`. Any instance of that topic then satisfies it."""
    build: str = ""
    """The build metadata of an exact selector such as `1.0.0+3f2a9c1`, or ""."""

    @property
    def is_latest(self) -> bool:
        return self.text == "latest"

    def matches(self, version: Version) -> bool:
        """Return whether an instance of this version satisfies the selector."""
        if self.is_latest:
            return True
        if self.major is not None:
            return version.major == self.major
        key = version.sort_key()
        if self.build not in ("", version.build) or not all(bound.matches(key) for bound in self.bounds):
            return False
        if not version.prerelease:
            return True
        return any(bound.version.prerelease and _is_same_release(bound.version, version) for bound in self.bounds)


def _is_same_release(first: Version, second: Version) -> bool:
    return (first.major, first.minor, first.patch) == (second.major, second.minor, second.patch)


class Address(NamedTuple):
    """The target of a call: a service's identifier and an optional version selector."""

    service: str
    selector: Selector | None = None
    port: ServicePort | None = None
    """The Kubernetes Service port that the app has connected to, if the sidecar intercepted (captured) the call."""

    def __str__(self) -> str:
        return format_service(self.service) + ("" if self.selector is None else f"@{self.selector.text}")

    def qualify(self, namespace: str) -> Address:
        """Return what the address means within `namespace`. See `meshq.core.names.qualify`."""
        return Address(qualify(self.service, namespace), self.selector)


@lru_cache(maxsize=4096)  # an app calls the same few addresses repeatedly
def parse_address(text: str) -> Address:
    """Parse an address such as `orders`, `orders.shop@2` or `orders@^2.1`. Raise InvalidNameError if it is invalid."""
    service, at_sign, selector = text.partition("@")
    return Address(parse_service(service), parse_selector(selector) if at_sign else None)


def major_selector(major: int) -> Selector:
    return Selector(str(major), major=major)


@lru_cache(maxsize=1024)  # messages carry the same few selectors
def parse_selector(text: str) -> Selector:
    if text == "latest":
        return Selector(text)
    if not text or len(text) > MAX_SELECTOR_LENGTH:
        raise InvalidNameError(
            f"{text[:MAX_SELECTOR_LENGTH]!r} is not a version selector such as 2, ^2.1, >=2.1,<3 or latest"
        )
    parts = text.split(",")
    if len(parts) > MAX_COMPARATORS:
        raise InvalidNameError(f"version selector {text!r} has more than {MAX_COMPARATORS} comparators")
    bounds: list[VersionBound] = []
    for part in parts:
        bounds += _parse_comparator(part.strip(" "), text)
    partial_version_match = _PARTIAL_VERSION_REGEX.fullmatch(text)
    if partial_version_match and partial_version_match[2] is None:  # a major version without a minor one
        return major_selector(int(partial_version_match[1]))
    is_exact = len(bounds) == 2 and bounds[0].version == bounds[1].version
    return Selector(text, tuple(bounds), build=bounds[0].version.build if is_exact else "")


def _parse_comparator(part: str, selector_text: str) -> Iterable[VersionBound]:
    match = _COMPARATOR.fullmatch(part)
    if match is None:
        raise InvalidNameError(f"version selector {selector_text!r} has an empty comparator")
    operator = match[1] or ""
    operand = match[2].strip(" ")
    floor, ceiling = _parse_operand(operand, selector_text)
    # `<=2.1` includes every 2.1.y, and `>2.1` starts at 2.2.0.
    at_least = _lower_bound(floor)
    if ceiling is None:  # a full version
        below = VersionBound(floor, is_lower=False, inclusive=False)
        at_most = VersionBound(floor, is_lower=False, inclusive=True)
        above = VersionBound(floor, is_lower=True, inclusive=False)
    else:
        below = _upper_bound(floor)
        at_most = _upper_bound(ceiling)
        above = _lower_bound(ceiling)
    match operator:
        case "" | "=":
            return [at_least, at_most]
        case "^":
            return [at_least, _upper_bound(_caret_range_end(floor, operand))]
        case "~":
            return [at_least, _upper_bound(ceiling or Version(floor.major, floor.minor + 1, patch=0))]
        case ">=":
            return [at_least]
        case "<":
            return [below]
        case ">":
            return [above]
        case _:  # <=
            return [at_most]


def _parse_operand(text: str, selector_text: str) -> tuple[Version, Version | None]:
    """Parse a full or partial version into the range that it matches, as (lowest version, exclusive upper end).

    The upper end is None for a full version. For example, `2.1` gives (2.1.0, 2.2.0).
    """
    partial_version_match = _PARTIAL_VERSION_REGEX.fullmatch(text)
    try:
        if partial_version_match is None:
            return parse_version(text), None
        major = int(partial_version_match[1])
        minor = partial_version_match[2]
        if major > MAX_MAJOR_VERSION:
            raise InvalidNameError("the major version is too large")
    except InvalidNameError:
        raise InvalidNameError(
            f"{selector_text!r} is not a version selector such as 2, ^2.1, >=2.1,<3 or latest"
        ) from None
    if minor is None:
        return Version(major, minor=0, patch=0), Version(major + 1, minor=0, patch=0)
    return Version(major, int(minor), patch=0), Version(major, int(minor) + 1, patch=0)


def _caret_range_end(floor: Version, operand: str) -> Version:
    """Return the first version incompatible with `floor`. As in npm, the leftmost non-zero part must not change."""
    is_partial = _PARTIAL_VERSION_REGEX.fullmatch(operand) is not None
    is_major_only = is_partial and "." not in operand
    if floor.major > 0 or is_major_only:
        return Version(floor.major + 1, minor=0, patch=0)
    if floor.minor > 0 or is_partial:
        return Version(major=0, minor=floor.minor + 1, patch=0)
    return Version(major=0, minor=0, patch=floor.patch + 1)


def _lower_bound(version: Version) -> VersionBound:
    return VersionBound(version, is_lower=True, inclusive=True)


def _upper_bound(version: Version) -> VersionBound:
    """Return a bound that excludes `version` and its pre-releases: 3.0.0-rc.1 is not compatible with ^2."""
    # "0" is the lowest possible pre-release.
    return VersionBound(version._replace(prerelease=("0",)), is_lower=False, inclusive=False)
