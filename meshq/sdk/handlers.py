"""Reads a function's signature once: which parameter is the body, which come from the path or the query, which is the
context, and which come from dependencies.

    async def create(order: Order, ctx: Context) -> Receipt                    the body is an Order
    def find(id: int, limit: Annotated[int, Field(le=100)] = 10) -> Order      `/orders/{id}?limit=5`
    async def buy(wish: Wish, shop: Annotated[Shop, Depends(shop_of)])         what shop_of(...) returns

A parameter that the path names comes from the path. One annotated `Context` is the context. One with a plain type (str,
int, float, bool, an Enum or a date, `| None`) comes from the query; in a request without a body, so does a list of
these. At most one parameter has another type, and is the body. Defaults and `Annotated` may hold pydantic's `Field`,
and FastAPI's `Query`, `Path` and `Depends`.
"""

import inspect
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, is_dataclass, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, NoReturn, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from meshq.core.http import header
from meshq.sdk.bodies import adapter_of, convert, decode, invalid_fields, item_of, says_nothing
from meshq.sdk.context import Context
from meshq.sdk.operation import Template
from meshq.sdk.reply import Reply, body_type

Function = Callable[..., Any]
Places = dict[str, str]
"""The values of a path's parameters."""
Query = dict[str, list[str]]

_PLAIN = (str, int, float, bool, Enum, date, datetime, timedelta, Decimal, UUID)
_KNOWN = (Any, None, object, str, int, float, bool, bytes, dict, list)
"""Bodies and answers of these types need no pydantic, so it is not loaded for them."""
_MISSING = inspect.Parameter.empty
_WITHOUT_BODY = frozenset({"GET", "HEAD", "DELETE", "OPTIONS"})


@dataclass(frozen=True, slots=True)
class _Depends:
    dependency: Function | None
    use_cache: bool


def Depends(dependency: Function | None = None, *, use_cache: bool = True) -> Any:
    """Use as a parameter's default or in `Annotated`: the parameter gets the value that `dependency` returns or yields.
    Code after the `yield` runs when the handler has ended, before the answer is sent.

    Args:
        dependency: takes a handler's parameters, dependencies too, but no body; default: the parameter's class.
        use_cache: call the function once for each message, however many parameters depend on it.
    """
    return _Depends(dependency, use_cache)


class Parameter(NamedTuple):
    """A parameter that comes from the path, the query or the body."""

    name: str
    type: Any
    default: Any
    """`inspect.Parameter.empty` if the parameter is required."""
    argument: str
    """The parameter's name in the function."""

    @property
    def required(self) -> bool:
        return self.default is _MISSING

    @property
    def usual(self) -> Any:
        """The value if the request does not give the parameter."""
        return self.default.make() if isinstance(self.default, _Factory) else self.default


class Dependency(NamedTuple):
    """A function whose result is an argument of a handler."""

    argument: str
    """The handler's parameter; "" if the result is not used."""
    handler: "Handler"
    use_cache: bool


@dataclass(frozen=True, slots=True)
class Handler:
    """A function with its parameters and its return type."""

    function: Function
    is_async: bool
    body: Parameter | None
    """None if the function takes no body."""
    context_name: str
    """The parameter for the context; "" if there is none."""
    path: tuple[Parameter, ...]
    query: tuple[Parameter, ...]
    dependencies: tuple[Dependency, ...]
    returns: Any
    """The return type. Any: the function declares none. None: it returns nothing."""
    declared: Any
    """The type that answers are checked against: plain `dict` or `list` if every dict or list fits the return type."""
    status: int = 200
    """The status of an answer that is not a `Reply`."""

    @property
    def name(self) -> str:
        return str(getattr(_inner(self.function), "__name__", "handler"))

    @property
    def doc(self) -> str:
        return inspect.getdoc(_inner(self.function)) or ""

    def arguments(self, context: Context, places: Places, query: Query) -> dict[str, Any]:
        """The function's arguments, without those from dependencies. Raises Invalid."""
        found = {each.argument: convert([places[each.name]], each.type, each.name) for each in self.path}
        for each in self.query:
            if each.name in query:
                found[each.argument] = convert(query[each.name], each.type, each.name)
            elif each.required:
                raise invalid_fields([{"loc": [each.name], "msg": "Field required", "type": "missing"}])
            else:
                found[each.argument] = each.usual
        if self.context_name:
            found[self.context_name] = context
        if (body := self.body) is not None:
            request = context.request
            content_type = (header(request.headers, b"content-type") or b"").decode("latin-1")
            is_read = request.body or body.required
            found[body.argument] = decode(request.body, content_type, body.type) if is_read else body.usual
        return found


class _Factory(NamedTuple):
    """A default that is made anew for each request."""

    make: Callable[[], Any]


def read(
    function: Function,
    path: Template | None,
    method: str = "POST",
    dependencies: tuple[Dependency, ...] = (),
    status: int = 200,
) -> Handler:
    """`path` is None for the handler of an event. `dependencies` run before the function's own. Raises TypeError for a
    signature that cannot be served."""
    found = replace(_read(function, path, method, dependencies), status=status)
    _check(found.returns, f"{_named(function)}: what it returns")
    if inspect.isgeneratorfunction(called(function)) or inspect.isasyncgenfunction(called(function)):
        raise TypeError(f"{_named(function)} yields: a handler returns its answer")
    places = path.names if path is not None else ()
    if missing := [each for each in places if each not in _places(found)]:
        raise TypeError(
            f"{_named(function)}: the path {path.text if path else ''} has {{{missing[0]}}}, which the function does not take"
        )
    return found


def depend(mark: Any, path: Template | None, method: str) -> Dependency:
    """Reads a `Depends` of a router, which belongs to no parameter. Raises TypeError."""
    if not _is_depends(mark):
        raise TypeError(f"{mark!r} is no dependency: write Depends(function)")
    return _dependency("", mark, Any, path, method)


def _dependency(argument: str, mark: Any, wanted: Any, path: Template | None, method: str) -> Dependency:
    function = mark.dependency or (get_args(wanted)[0] if get_origin(wanted) is Annotated else wanted)
    if function is Any or not callable(function):
        raise TypeError("Depends() names no function, and the parameter no class")
    if type(function).__hash__ is None:  # an unhashable dataclass instance cannot be a cache key
        function = partial(function)
    return Dependency(argument, _read_dependency(function, path, method), mark.use_cache)


def _read_dependency(function: Function, path: Template | None, method: str) -> Handler:
    handler = _read(function, path, method, ())
    if handler.body is not None:
        raise TypeError(
            f"{_named(function)}: {handler.body.argument} would be the body, which only the handler itself takes"
        )
    return handler


def overridden(
    handler: Handler, others: Mapping[Function, Function], path: Template | None = None, method: str = "POST"
) -> Handler:
    """The handler with `others` in place of its dependencies. Raises TypeError."""
    return replace(
        handler,
        dependencies=tuple(
            each._replace(
                handler=_read_dependency(others[each.handler.function], path, method)
                if each.handler.function in others
                else overridden(each.handler, others, path, method)
            )
            for each in handler.dependencies
        ),
    )


def _places(handler: Handler) -> set[str]:
    return {each.name for each in handler.path}.union(*(_places(each.handler) for each in handler.dependencies))


def _read(function: Function, path: Template | None, method: str, dependencies: tuple[Dependency, ...]) -> Handler:
    name = _named(function)
    types = _types(function, name)
    places = path.names if path is not None else ()
    context_name, bodies, in_path, query = "", [], [], []
    made = list(dependencies)
    for parameter in _parameters(function):
        if parameter.name == "self":
            raise TypeError(f"{name} is a method: give it as one of an object, service.post(path)(object.method)")
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
            raise TypeError(
                f"{name}: {parameter} cannot be filled from a request: name each parameter (a decorator does by functools.wraps)"
            )
        wanted = types.get(parameter.name, Any)
        marks = [*(get_args(wanted)[1:] if get_origin(wanted) is Annotated else ()), parameter.default]
        depends = next((each for each in marks if _is_depends(each)), None)
        if depends is not None:
            made.append(_dependency(parameter.name, depends, wanted, path, method))
            continue
        if wanted is Context or (get_origin(wanted) in (Union, UnionType) and Context in get_args(wanted)):
            context_name = parameter.name
            continue
        found, place = _parameter(parameter, wanted, marks, name)
        if found.name in places:
            in_path.append(found._replace(type=str if found.type is Any else found.type, default=_MISSING))
        elif path is not None and (place == "query" or _is_in_query(found.type, method)):
            if not (found.type is Any or _is_plain(found.type) or item_of(found.type)):
                raise TypeError(f"{name}: {parameter.name} cannot stand in a query: make a parameter of each field")
            query.append(found)
        else:
            _check(found.type, f"{name}: {parameter.name}")
            bodies.append(found)
    if len(bodies) > 1:
        raise TypeError(
            f"{name}: {', '.join(each.name for each in bodies)} cannot all be the body; put them into one model"
        )
    returns = _returned(types.get("return", Any))
    return Handler(
        function,
        inspect.iscoroutinefunction(called(function)),
        bodies[0] if bodies else None,
        context_name,
        tuple(in_path),
        tuple(query),
        tuple(made),
        returns,
        (get_origin(returns) or Any) if says_nothing(returns) else returns,
    )


def _parameters(function: Function) -> list[inspect.Parameter]:
    """The function's parameters, without those that functools.partial has filled."""
    given = function.keywords if isinstance(function, partial) else {}
    return [each for each in inspect.signature(function).parameters.values() if each.name not in given]


def _parameter(parameter: inspect.Parameter, wanted: Any, marks: list[Any], whose: str) -> tuple[Parameter, str]:
    """The parameter with its `Field`'s name and default, and its place: "query" or "path" (FastAPI), else ""."""
    name, default, place = parameter.name, parameter.default, ""
    for mark in marks:
        if not _is_field(mark):
            continue
        place = getattr(getattr(mark, "in_", None), "value", "")
        media_type = getattr(mark, "media_type", "application/json")
        if place not in ("", "query", "path") or media_type != "application/json" or getattr(mark, "embed", None):
            raise TypeError(
                f"{whose}: {parameter.name} is a {type(mark).__name__}, which meshq does not support: see Context.headers"
            )
        name = mark.alias or name
        if mark is default:
            wanted, default = Annotated[wanted, mark], _MISSING
        if not mark.is_required():
            default = _Factory(mark.default_factory) if mark.default_factory is not None else mark.default
    if isinstance(default, list | set | dict) or hasattr(type(default), "model_dump") or is_dataclass(default):
        default = _Factory(partial(deepcopy, default))  # a handler may change what it is given
    return Parameter(name, wanted, default, parameter.name), place


def _is_field(mark: Any) -> bool:
    """Whether this is a Field of pydantic. FastAPI's `Query` and `Path` are Fields too."""
    return any(each.__name__ == "FieldInfo" and each.__module__ == "pydantic.fields" for each in type(mark).__mro__)


def _is_depends(mark: Any) -> bool:
    """Whether this is a `Depends` of meshq or of FastAPI."""
    return type(mark).__name__ in ("_Depends", "Depends", "Security")


def _returned(wanted: Any) -> Any:
    """The type of the answers that are not a `Reply`."""
    if wanted is NoReturn:
        return Any
    if get_origin(wanted) not in (Union, UnionType):
        return wanted
    plain = tuple(each for each in get_args(wanted) if Reply not in (each, get_origin(each)))
    return Union[plain] if plain else Reply  # noqa: UP007 - of a tuple


def _check(wanted: Any, whose: str) -> None:
    """Raises TypeError if the type has no schema."""
    if wanted is Reply or get_origin(wanted) is Reply:
        wanted = body_type(wanted)
    if wanted in _KNOWN:
        return
    try:
        adapter_of(wanted)
    except TypeError as error:
        raise TypeError(f"{whose}: {error}") from None


def _types(function: Function, name: str) -> dict[str, Any]:
    try:
        types = get_type_hints(called(function), include_extras=True)
    except NameError as error:
        raise TypeError(f"{name}: {error}: its annotations must be importable where it is defined") from error
    return {key: None if value is NoneType else value for key, value in types.items()}


def _inner(function: Function) -> Any:
    while isinstance(function, partial):
        function = function.func
    return function


def _named(function: Function) -> str:
    return str(getattr(_inner(function), "__qualname__", repr(function)))


def called(function: Function) -> Any:
    """The function that has the annotations: `__call__` of an object, `__init__` of a class, a pydantic model
    itself."""
    function = _inner(function)
    if isinstance(function, type):
        return function if hasattr(function, "model_fields") else inspect.getattr_static(function, "__init__")
    return function if inspect.isroutine(function) else getattr(function, "__call__", function)  # noqa: B004


def _is_plain(wanted: Any) -> bool:
    origin = get_origin(wanted)
    if origin is Annotated:
        return _is_plain(get_args(wanted)[0])
    if origin in (Union, UnionType):
        return all(each is NoneType or _is_plain(each) for each in get_args(wanted))
    if origin is Literal:
        return True
    return isinstance(wanted, type) and issubclass(wanted, _PLAIN)


def _is_in_query(wanted: Any, method: str) -> bool:
    """In a request without a body, untyped parameters and lists (`?tag=a&tag=b`) come from the query too."""
    return _is_plain(wanted) or (method in _WITHOUT_BODY and (wanted is Any or _is_plain(item_of(wanted))))
