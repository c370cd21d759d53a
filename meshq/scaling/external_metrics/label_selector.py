"""Parses and evaluates Kubernetes label selectors, as used in External Metrics API queries."""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

MAX_SELECTOR_LENGTH = 4096

_LABEL_KEY_REGEX = r"(?:[a-zA-Z0-9.-]{1,253}/)?[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_LABEL_VALUE_REGEX = r"(?:[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?)?"
_REQUIREMENT_PATTERN = re.compile(
    rf"""
    \s*
    (?:
        ! \s* (?P<absent_key>{_LABEL_KEY_REGEX})                             # !key
      | (?P<key>{_LABEL_KEY_REGEX})                                          # key
        (?:
            \s* (?P<compare>==|!=|=) \s* (?P<value>{_LABEL_VALUE_REGEX})     # key=value
          | \s+ (?P<set>in|notin) \s* \( (?P<values>[^()]*) \)               # key in (a,b)
        )?
    )
    \s* (?:,|\Z)
    """,
    re.ASCII | re.VERBOSE,
)
_VALUE_PATTERN = re.compile(_LABEL_VALUE_REGEX, re.ASCII)


class LabelRequirement(NamedTuple):
    """One requirement of a Kubernetes label selector.

    The label `key` must have one of `values`, or just exist if `values` is None. `negated` inverts the test.
    """

    key: str
    values: frozenset[str] | None
    negated: bool

    def matches(self, labels: Mapping[str, str]) -> bool:
        value = labels.get(self.key)
        is_match = value is not None and (self.values is None or value in self.values)
        return not is_match if self.negated else is_match


def matches_selector(selector: Sequence[LabelRequirement], labels: Mapping[str, str]) -> bool:
    return all(requirement.matches(labels) for requirement in selector)


def parse_label_selector(text: str) -> tuple[LabelRequirement, ...]:
    """Parse a Kubernetes label selector. An empty selector matches everything.

    Raises:
        ValueError: The selector is malformed or too long.
    """
    if len(text) > MAX_SELECTOR_LENGTH:
        raise ValueError(f"a label selector is at most {MAX_SELECTOR_LENGTH} characters long")
    if not text.strip():
        return ()
    requirements = []
    position = 0
    has_more = True
    while has_more:
        match = _REQUIREMENT_PATTERN.match(text, position)
        if match is None:
            raise ValueError(
                f"{text[position : position + 60]!r} is not a label selector such as service=orders,version in (1,2)"
            )
        requirements.append(_parse_requirement(match))
        position = match.end()
        has_more = match[0].endswith(",")
    return tuple(requirements)


def _parse_requirement(match: re.Match[str]) -> LabelRequirement:
    if match["absent_key"]:
        return LabelRequirement(match["absent_key"], values=None, negated=True)
    if match["set"]:
        allowed_values = frozenset(value.strip() for value in match["values"].split(","))
        if invalid_values := [value for value in allowed_values if _VALUE_PATTERN.fullmatch(value) is None]:
            raise ValueError(f"{invalid_values[0][:60]!r} is not a valid label value")
        return LabelRequirement(match["key"], allowed_values, negated=match["set"] == "notin")
    if match["compare"]:
        return LabelRequirement(match["key"], frozenset([match["value"]]), negated=match["compare"] == "!=")
    return LabelRequirement(match["key"], values=None, negated=False)
