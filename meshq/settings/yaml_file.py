"""Loads hand-written YAML files into pydantic models, and reports all faults at once, each with its path and line. Only
programs with such a file import this module, because pydantic is slow to load."""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, ConfigDict, ValidationError
from pydantic.alias_generators import to_camel
from pydantic_core import ErrorDetails
from ruamel.yaml import YAML
from ruamel.yaml.comments import CommentedMap
from ruamel.yaml.error import MarkedYAMLError, YAMLError

from meshq.settings.values import BadSettings, SettingFault

Location = tuple[str | int, ...]


class StrictModel(BaseModel):
    """A map of the file. Its keys are the names of the fields in camelCase, and no others."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", alias_generator=to_camel, arbitrary_types_allowed=True, hide_input_in_errors=True
    )


def text(value: Any) -> Any:
    """YAML reads 1.0 as a number, but the models accept only text."""
    if isinstance(value, bool) or value is None or not isinstance(value, str | int | float):
        raise ValueError("give text")
    return str(value)


def read(path: Path, least: str) -> str:
    """The text of the file. `least` is a minimal example, shown if the file is missing. Raises BadSettings."""
    try:
        return path.read_text("utf-8")
    except FileNotFoundError as error:
        raise BadSettings([SettingFault("", f"there is no such file; the least that will do is\n\n{least}")]) from error
    except OSError as error:
        raise BadSettings([SettingFault("", f"cannot be read: {error.strerror}")]) from error
    except UnicodeDecodeError as error:
        raise BadSettings([SettingFault("", "is not UTF-8 text")]) from error


class Document:
    """A YAML text with a map at its top, or an already parsed map, whose faults have no line numbers. `keys` names some
    expected keys, for the error if the text holds no map. Raises BadSettings."""

    def __init__(self, given: str | Mapping[str, Any], keys: str = "") -> None:
        self._root = _parsed(given, keys) if isinstance(given, str) else given

    def at(self, *location: str | int) -> Any:
        """The plain value at this place; None if there is none."""
        return _plain(_at(self._root, location))

    def fault(self, location: Location, message: str) -> SettingFault:
        return SettingFault(self._place(location), message, self.line(location))

    def faults(
        self,
        error: ValidationError,
        model: type[BaseModel],
        base: Location = (),
        shapes: Mapping[str, str] | None = None,
    ) -> list[SettingFault]:
        """The faults that `model` found in the value at `base`. `shapes`: key -> the message if its pattern does not
        match."""
        # If a value fits no member of a union, pydantic reports it once for each member.
        first = {each["loc"]: each for each in reversed(error.errors())}
        for place, each in list(first.items()):
            if each["type"] == "too_short" and any(other[: len(place)] == place != other for other in first):
                del first[place]  # the list is only "too short" because its items are wrong
        return [self._fault(each, model, base, shapes or {}) for each in first.values()]

    def _fault(
        self, error: ErrorDetails, model: type[BaseModel], base: Location, shapes: Mapping[str, str]
    ) -> SettingFault:
        inside = tuple(part for part in error["loc"] if part != "[key]")
        location = (*base, *inside)
        key = str(location[-1]) if location else ""
        message, kind = error["msg"].removeprefix("Value error, "), error["type"]
        if kind == "extra_forbidden":
            known = [field.alias or name for name, field in _model_at(model, inside[:-1]).model_fields.items()]
            message = f"no such key{did_you_mean(key, known)}"
        elif kind == "string_pattern_mismatch":
            message = shapes.get(key, message)
        elif kind in ("greater_than_equal", "less_than_equal"):
            message = message.replace("Input should be", "must be")
        elif kind in ("literal_error", "enum"):
            message = message.replace("Input should be", "give")
        else:
            message = _WORDS.get(kind, message)
        return self.fault(location, message)

    def _place(self, location: Location) -> str:
        """`("apps", 0, "env", "LOG")` -> `apps[0] (orders).env.LOG`"""
        text = ""
        for depth, part in enumerate(location):
            if isinstance(part, int) and isinstance(_at(self._root, location[:depth]), list):
                text += f"[{part}]"
                if depth == 1:
                    text += self._name(location[:2])
            else:
                text += f".{part}" if text else str(part)
        return text

    def _name(self, location: Location) -> str:
        """The name of an item of a list at the top, if it has one."""
        names = (_at(self._root, (*location, key)) for key in ("service", "name"))
        name = next((name for name in names if isinstance(name, str)), "")
        return f" ({name})" if name else ""

    def line(self, location: Location) -> int | None:
        """The line of the last part of `location` that the file has."""
        node: Any = self._root
        line: int | None = None
        for part in location:
            try:
                line = node.lc.data[part][0] + 1
                node = node[part]
            except (AttributeError, KeyError, IndexError, TypeError):
                break
        return line


def _parsed(text: str, keys: str) -> CommentedMap:
    try:
        root = YAML(typ="rt", pure=True).load(text)
    except MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark is not None else None
        problem = str(error.problem or "cannot be read").splitlines()[0]
        raise BadSettings([SettingFault("", f"not YAML: {problem}", line)]) from error
    except (YAMLError, ValueError) as error:  # ValueError: an impossible date
        raise BadSettings([SettingFault("", f"not YAML: {str(error).splitlines()[0]}")]) from error
    if not isinstance(root, CommentedMap):
        raise BadSettings([SettingFault("", f"the file must hold a map with {keys}")])
    return root


_WORDS = {
    "missing": "is required",
    "int_type": "give a whole number",
    "int_parsing": "give a whole number",
    "int_from_float": "give a whole number",
    "bool_type": "give true or false",
    "bool_parsing": "give true or false",
    "string_type": "give text",
    "string_too_short": "is empty",
    "dict_type": "give a map",
    "list_type": "give a list",
    "tuple_type": "give a list",
    "too_short": "is empty",
    "model_type": "give a map",
}


def did_you_mean(key: str, known: list[str]) -> str:
    by_lower = {name.lower(): name for name in known}
    close = get_close_matches(key.lower().replace("_", "").replace("-", ""), by_lower, n=1, cutoff=0.7)
    return f"; did you mean {by_lower[close[0]]}?" if close else f"; choose from {', '.join(known)}"


def _model_at(model: type[BaseModel], inside: Location) -> type[BaseModel]:
    """The model for the map at `inside`, within `model`."""
    for part in inside:
        for name, field in model.model_fields.items():
            if part == (field.alias or name):
                model = next(models_in(field.annotation), model)
    return model


def models_in(annotation: Any) -> Iterator[type[BaseModel]]:
    """The models of a field's type."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from models_in(argument)


def _plain(node: Any) -> Any:
    """Converts the parser's round-trip types, which remember comments and positions, to built-in types."""
    if isinstance(node, dict):
        return {key if isinstance(key, int) else str(key): _plain(node[key]) for key in node}
    if isinstance(node, list):
        return [_plain(item) for item in node]
    for kind in (bool, int, float, str):
        if isinstance(node, kind):
            return kind(node)
    return node


def _at(root: Any, location: Location) -> Any:
    for part in location:
        try:
            root = root[part]
        except (KeyError, IndexError, TypeError):
            return None
    return root
