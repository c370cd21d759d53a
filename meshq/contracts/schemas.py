"""Whether values of one schema fit another, and if not, why.

A request is written by the caller with the old document and read by the service with the new one; a response is written
by the service with the new one and read by the caller with the old one. So everything here compares a writer and a
reader: the reader has to accept every value that the writer may write. Requests may only become wider, responses only
narrower. Four cases are judged by common sense and not as sets:

- A new value of an enum in a response is reported but does not break: callers have to expect unknown values.
- A field that is gone from a response breaks, also if it was optional, because a caller may still read it.
- A new optional field in a request counts as new, although an open model let any field of that name through before.
- A response has the fields that its schema names, and others only if `additionalProperties` says so.

Schemas may contain themselves, so two schemas are assumed to fit until a finding refutes that: `_settle` computes the
greatest such relation. Findings about schemas that contain themselves are reported once, at the place nearest to the
top.
"""

import json
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

from meshq.contracts.reading import BadDocument, ContractReader, Variant, kind

AS_THEY_ARE = (
    "pattern",
    "format",
    "multipleOf",
    "uniqueItems",
    "not",
    "contains",
    "propertyNames",
    "patternProperties",
)
"""Constraints that are compared only for equality: a difference breaks, unless only the writer has the constraint."""
_LOWER = ("minLength", "minItems", "minProperties")
_UPPER = ("maxLength", "maxItems", "maxProperties")


class Limit(NamedTuple):
    """A bound, signed so that the greater of two limits is the stricter."""

    at: float
    exclusive: bool = False


def limits(writer: Variant, reader: Variant) -> Iterator[tuple[str, Limit | None, Limit | None]]:
    """Yields the name of each limit, with the writer's value and the reader's."""
    yield "minimum", _edge(writer, "minimum", "exclusiveMinimum", 1), _edge(reader, "minimum", "exclusiveMinimum", 1)
    yield "maximum", _edge(writer, "maximum", "exclusiveMaximum", -1), _edge(reader, "maximum", "exclusiveMaximum", -1)
    for name in _LOWER:  # 0 is no limit
        yield name, _limit(writer.get(name) or None, 1), _limit(reader.get(name) or None, 1)
    for name in _UPPER:
        yield name, _limit(writer.get(name), -1), _limit(reader.get(name), -1)


def _limit(value: Any, sign: int, exclusive: bool = False) -> Limit | None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return Limit(sign * value, exclusive)


def _edge(variant: Variant, name: str, exclusive: str, sign: int) -> Limit | None:
    """In OpenAPI 3.0 an exclusive limit is a flag beside the other one. For integers an exclusive limit becomes an
    inclusive one."""
    said = variant.get(exclusive)
    found = [_limit(variant.get(name), sign, said is True), _limit(said, sign, True)]
    limits = [
        Limit(each.at + 1) if each.exclusive and variant.get("type") == "integer" else each
        for each in found
        if each is not None
    ]
    return max(limits, default=None)


def shown(values: Sequence[Any]) -> str:
    return ", ".join(json.dumps(each, ensure_ascii=False) for each in values)


def changed(name: str, old: Variant, new: Variant) -> str:
    was, now = _constraint(name, old), _constraint(name, new)
    if was is None:
        return f"has a {name} now: {now}"
    return f"has no {name} any more, was {was}" if now is None else f"{name} is {now} now, was {was}"


def _constraint(name: str, variant: Variant) -> str | None:
    if name in ("minimum", "maximum"):
        exclusive = f"exclusive{name.capitalize()}"
        said = variant.get(exclusive)
        if said is not None and not isinstance(said, bool):
            return f"{'above' if name == 'minimum' else 'below'} {said}"
    return None if name not in variant else shown([variant[name]])[:200]


@dataclass(frozen=True, slots=True)
class ContractChange:
    place: str
    """`POST /create request.item`"""
    sentence: str
    breaking: bool
    """Whether callers of the old version may fail with the new one."""


class Direction(Enum):
    REQUEST = "request"  # the old one writes, the new one reads
    RESPONSE = "response"  # the new one writes, the old one reads


class Inner(NamedTuple):
    """Two nested schemas that must fit for the enclosing schemas to fit."""

    place: str
    writer: Any
    reader: Any


class _Field(NamedTuple):
    written: bool
    """Whether the writer names it."""
    sure: bool
    """Whether the writer always writes it."""
    read: bool
    needed: bool


class Judge:
    """Compares a writer's and a reader's variant, in one direction."""

    def __init__(self, way: Direction) -> None:
        self._request = way is Direction.REQUEST

    def own(self, place: str, writer: Variant, reader: Variant) -> Iterator[ContractChange]:
        """The differences of two variants, without their inner schemas."""
        written, read = kind(writer), kind(reader)
        if written != read:  # the reader takes more
            wider = read or "anything"
            sentence = f"takes {wider} now" if self._request else f"is {written} now, was {wider}"
            yield ContractChange(place, sentence, False)
        yield from self._values(place, writer, reader)
        yield from self._bounds(place, writer, reader)
        if read == "object":
            yield from self._fields(place, writer, reader)

    def breaks(self, writer: Variant, reader: Variant) -> bool:
        return any(each.breaking for each in self.own("", writer, reader))

    def _values(self, place: str, writer: Variant, reader: Variant) -> Iterator[ContractChange]:
        written, read = writer.get("enum"), reader.get("enum")
        if read is None:
            if written is not None:
                sentence = "takes any value now" if self._request else f"is one of {shown(written)} now"
                yield ContractChange(place, sentence, False)
            return
        if written is None:
            sentence = f"takes only {shown(read)} now" if self._request else "may be any value now"
            yield ContractChange(place, sentence, True)
            return
        if further := [each for each in written if each not in read]:
            sentence = f"no longer takes {shown(further)}" if self._request else f"may be {shown(further)} now"
            yield ContractChange(place, sentence, self._request)
        if fewer := [each for each in read if each not in written]:
            sentence = f"takes {shown(fewer)} too" if self._request else f"is no longer {shown(fewer)}"
            yield ContractChange(place, sentence, False)

    def _bounds(self, place: str, writer: Variant, reader: Variant) -> Iterator[ContractChange]:
        old, new = (writer, reader) if self._request else (reader, writer)
        for name, narrow, wide in limits(writer, reader):
            if narrow != wide:
                tighter = wide is not None and (narrow is None or narrow < wide)
                yield ContractChange(place, changed(name, old, new), tighter)
        for name in AS_THEY_ARE:
            if (writer.get(name) or None) != (reader.get(name) or None):
                yield ContractChange(place, changed(name, old, new), bool(reader.get(name)))

    def _fields(self, place: str, writer: Variant, reader: Variant) -> Iterator[ContractChange]:
        tell = self._field_of_request if self._request else self._field_of_response
        needed, sure = reader.get("required", ()), writer.get("required", ())
        written, read = writer.get("properties", {}), reader.get("properties", {})
        for name in dict.fromkeys((*read, *needed, *written)):
            known = _Field(name in written, name in sure, name in read, name in needed)
            yield from tell(f"{place}.{name}", known, reader.get("additionalProperties", True))
        yield from self._further(place, writer, reader)

    def _field_of_request(self, place: str, field: _Field, further: Any) -> Iterator[ContractChange]:
        if field.needed and not field.sure:
            yield ContractChange(place, "is required now" if field.written else "is a new field, and required", True)
        elif field.sure and not field.needed and field.read:
            yield ContractChange(place, "may be absent now", False)
        elif field.read and not field.written and not field.sure:
            yield ContractChange(place, "is a new field", False)
        elif not field.read and further is False:
            yield ContractChange(place, "is refused now", True)
        elif not field.read and further is True:
            yield ContractChange(place, "is no longer known, and passed over", False)

    def _field_of_response(self, place: str, field: _Field, further: Any) -> Iterator[ContractChange]:
        if not field.written and not field.sure:
            yield ContractChange(place, "is gone", True)
        elif field.needed and not field.sure:
            yield ContractChange(place, "may be absent now", True)
        elif field.sure and not field.needed and field.read:
            yield ContractChange(place, "is always there now", False)
        elif not field.read and further is False:
            yield ContractChange(place, "is a new field, but the old schema allowed no others", True)
        elif not field.read and further is True:
            yield ContractChange(place, "is a new field", False)

    def _further(self, place: str, writer: Variant, reader: Variant) -> Iterator[ContractChange]:
        writes, reads = self._further_fields(writer), reader.get("additionalProperties", True)
        if reads is False and writes is not False:
            refused = "refuses fields that it does not name now"
            yield ContractChange(place, refused if self._request else "may have fields that are not named now", True)
        elif self._request and writes is False and reads is not False:
            yield ContractChange(place, "takes fields that it does not name now", False)

    def untaken(self, place: str, writer: Variant, reads: Sequence[Variant]) -> ContractChange:
        others = " or ".join(dict.fromkeys(map(_named, reads))) or "nothing"
        if self._request:
            return ContractChange(place, f"takes {others} now, no longer {_named(writer)}", True)
        return ContractChange(place, f"may be {_named(writer)} now, which was {others}", True)

    def unused(self, place: str, reader: Variant) -> ContractChange:
        said = f"takes {_named(reader)} too" if self._request else f"is no longer {_named(reader)}"
        return ContractChange(place, said, False)

    def inner(self, place: str, writer: Variant, reader: Variant) -> Iterator[Inner]:
        if kind(reader) == "object":
            yield from self._inner_fields(place, writer, reader)
        elif kind(reader) == "array":
            first = max(len(writer.get("prefixItems", ())), len(reader.get("prefixItems", ())))
            for at in range(first):
                yield Inner(f"{place}[{at}]", _item(writer, at), _item(reader, at))
            yield Inner(f"{place}[]", writer.get("items", True), reader.get("items", True))

    def _inner_fields(self, place: str, writer: Variant, reader: Variant) -> Iterator[Inner]:
        written, read = writer.get("properties", {}), reader.get("properties", {})
        further, rest = self._further_fields(writer), reader.get("additionalProperties", True)
        for name in dict.fromkeys((*written, *read)):
            inner = Inner(f"{place}.{name}", written.get(name, further), read.get(name, rest))
            # Additional properties are compared once, below.
            if (name in written or not isinstance(further, bool)) and (name in read or not isinstance(rest, bool)):
                yield inner
        if further is not False and not isinstance(rest, bool):
            yield Inner(f"{place}.*", further, rest)

    def _further_fields(self, writer: Variant) -> Any:
        """The schema of fields that the writer does not name. A response that names fields has no others, unless it
        says so."""
        closed = not self._request and "properties" in writer
        return writer.get("additionalProperties", not closed)


def candidates(writer: Variant, writes: Sequence[Variant], reads: Sequence[Variant]) -> list[Variant]:
    """The reader's variants that match the writer's by type, and in a union of objects by tag; the likeliest first."""
    union = any(sum(kind(each) == "object" for each in side) > 1 for side in (writes, reads))
    found = [each for each in reads if _takes_type(writer, each) and not (union and _tags_differ(writer, each))]
    return sorted(found, key=lambda each: _distance(writer, each))


def _distance(one: Variant, other: Variant) -> tuple[bool, bool, int]:
    names = one.get("properties", {}).keys() ^ other.get("properties", {}).keys()
    return kind(one) != kind(other), one.get("title") != other.get("title"), len(names)


def _takes_type(writer: Variant, reader: Variant) -> bool:
    written, read = kind(writer), kind(reader)
    return read is None or read == written or (written == "integer" and read == "number")


def _tags_differ(one: Variant, other: Variant) -> bool:
    """Whether a field with a single value, like a discriminator, has another value in each."""
    mine, theirs = _tags(one), _tags(other)
    return any(mine[name] != theirs[name] for name in mine if name in theirs)


def _tags(variant: Variant) -> dict[str, Any]:
    found = {}
    for name, schema in variant.get("properties", {}).items():
        if isinstance(schema, dict):
            values = [schema["const"]] if "const" in schema else schema.get("enum", [])
            if len(values) == 1:
                found[name] = values[0]
    return found


def _item(variant: Variant, at: int) -> Any:
    first: list[Any] = variant.get("prefixItems", [])
    return first[at] if at < len(first) else variant.get("items", True)


def _named(variant: Variant) -> str:
    found = kind(variant) or "anything"
    return str(variant["title"]) if found == "object" and "title" in variant else found


MAX_PAIRS = 50_000
"""The most pairs of schemas compared for one body. Documents with more are refused, because `allOf` can recurse without
end."""

_Key = tuple[int, int]


def differences(
    place: str, way: Direction, old: ContractReader, old_schema: Any, new: ContractReader, new_schema: Any
) -> Iterator[ContractChange]:
    """The changes from the old schema to the new one, in document order. Raises BadDocument."""
    if way is Direction.REQUEST:
        return _Comparison(way, old, new).told(place, old_schema, new_schema)
    return _Comparison(way, new, old).told(place, new_schema, old_schema)


class _Comparison:
    def __init__(self, way: Direction, writer: ContractReader, reader: ContractReader) -> None:
        self._judge = Judge(way)
        self._writer = writer
        self._reader = reader
        self._refuted: set[_Key] = set()
        self._proved: set[_Key] = set()

    def told(self, place: str, writer: Any, reader: Any) -> Iterator[ContractChange]:
        seen: set[_Key] = set()
        left = deque([Inner(place, writer, reader)])
        while left:
            pair = left.popleft()
            key = (id(pair.writer), id(pair.reader))
            if key not in seen:
                seen.add(key)
                _check_count(seen)
                for each in self._tell(pair):
                    if isinstance(each, Inner):
                        left.append(each)
                    else:
                        yield each

    def _tell(self, pair: Inner) -> Iterator[ContractChange | Inner]:
        """The differences, and the inner pairs to compare next."""
        writes, reads = self._writer.variants(pair.writer), self._reader.variants(pair.reader)
        matched: list[Variant] = []
        for variant in writes:
            found = candidates(variant, writes, reads)
            if not found:
                yield self._judge.untaken(pair.place, variant, reads)
                continue
            chosen = self._chosen(variant, found, matched)
            matched.append(chosen)
            yield from self._judge.own(pair.place, variant, chosen)
            yield from self._judge.inner(pair.place, variant, chosen)
        if len(matched) == len(writes):
            for variant in reads:
                if not _is_among(variant, matched):
                    yield self._judge.unused(pair.place, variant)

    def _chosen(self, writer: Variant, found: list[Variant], matched: list[Variant]) -> Variant:
        """The likeliest variant that fits and is not matched yet; or else the likeliest that fits; or the likeliest."""
        if len(found) == 1:
            return found[0]
        fitting = [each for each in found if not self._judge.breaks(writer, each) and self._fits_inside(writer, each)]
        return next((each for each in fitting if not _is_among(each, matched)), (fitting or found)[0])

    def _fits_inside(self, writer: Variant, reader: Variant) -> bool:
        inner = list(self._judge.inner("", writer, reader))
        self._settle(inner)
        return not any(self._key(each) in self._refuted for each in inner)

    def _settle(self, pairs: Iterable[Inner]) -> None:
        """Prove or refute these pairs and all pairs in them."""
        ways: dict[_Key, list[list[list[_Key]]]] = {}
        left = list(pairs)
        while left:
            pair = left.pop()
            key = self._key(pair)
            if key not in ways and key not in self._proved and key not in self._refuted:
                found = self._ways(pair)
                ways[key] = [[[self._key(each) for each in way] for way in of_variant] for of_variant in found]
                _check_count(ways)
                left += [each for of_variant in found for way in of_variant for each in way]

        def stands(key: _Key) -> bool:
            return all(any(self._refuted.isdisjoint(way) for way in of_variant) for of_variant in ways[key])

        while refuted := [key for key in ways if key not in self._refuted and not stands(key)]:
            self._refuted.update(refuted)
        self._proved.update(ways.keys() - self._refuted)

    def _ways(self, pair: Inner) -> list[list[list[Inner]]]:
        """For each variant of the writer, and each of the reader's candidates for it: the inner pairs that must fit."""
        writes, reads = self._writer.variants(pair.writer), self._reader.variants(pair.reader)
        return [
            [
                list(self._judge.inner("", variant, each))
                for each in candidates(variant, writes, reads)
                if not self._judge.breaks(variant, each)
            ]
            for variant in writes
        ]

    def _key(self, pair: Inner) -> _Key:
        return id(self._writer.variants(pair.writer)), id(self._reader.variants(pair.reader))


def _is_among(variant: Variant, those: list[Variant]) -> bool:
    return any(variant is each for each in those)


def _check_count(pairs: set[_Key] | dict[_Key, Any]) -> None:
    if len(pairs) > MAX_PAIRS:
        raise BadDocument(f"a body has more than {MAX_PAIRS} parts to compare")
