"""User-written route policies: parsing, normalising, and reporting every error."""

import json
from dataclasses import replace
from datetime import UTC, date, datetime
from typing import Any

import jsonschema
import pytest
from pydantic import ValidationError
from ruamel.yaml import YAML

from meshq.core.parsing.exact_numbers import parse_number
from meshq.core.registry.route_policy import Deprecation, Mirror, Policy, RetryPolicy, WhenAbsent, parse_retry_policy
from meshq.core.registry.route_policy_codec import read_policy, write_policy
from meshq.core.scaling.model import ScalingPolicy
from meshq.policies.route_policy import RoutePolicy, find_policy_warnings
from meshq.policies.route_policy_json import normalize_durations, policy_as_json
from meshq.policies.route_policy_secrets import find_replaced_values, redact_policy, restore_secrets
from meshq.policies.scaling_policy import parse_text_settings
from tests.support.policies import parse_policy

NOW = 1_800_000_000_000
SUNSET = int(datetime(2027, 1, 31, tzinfo=UTC).timestamp()) * 1000

EXAMPLE_POLICY = """
service: orders
weights: {"1": 90, "2": 10}      # split of calls that name no version
sticky: header:X-User            # the same value goes to the same version
mirror: {to: "3", percent: 5}    # copies whose answers are dropped
fallback: ["1"]                  # when the chosen version has no ready instance
whenAbsent: wait                 # wait (queue it) | fallback | fail
deprecated: {"1": {sunset: 2027-01-31, link: https://example.com/migrate}}
timeout: 10s
retry: {attempts: 5, delays: [1s, 5s, 30s, 2m]}
backlogLimit: 100000
allow: [checkout, gateway]       # callers; absent = all
"""

SCHEMA = jsonschema.Draft202012Validator(RoutePolicy.model_json_schema(), format_checker=jsonschema.FormatChecker())
BEYOND_JSON_SCHEMA = ("above max", "must not be earlier than", "send every call", "listed twice")
"""JSON Schema cannot compare one value with another."""


def build_policy(**keys: Any) -> Policy:
    return parse_policy("orders", keys, now_ms=NOW)


def validation_errors(data: object) -> dict[str, str]:
    with pytest.raises(ValidationError) as caught:
        RoutePolicy.model_validate(data)
    return {".".join(map(str, error["loc"])): error["msg"] for error in caught.value.errors()}


def test_documented_example_policy_parses_and_round_trips() -> None:
    policy = parse_policy("orders", YAML(typ="safe", pure=True).load(EXAMPLE_POLICY), now_ms=NOW)
    assert policy == Policy(
        "orders",
        weights={1: 90, 2: 10},
        sticky="x-user",
        mirror=Mirror(3, 5.0),
        fallback=(1,),
        when_absent=WhenAbsent.WAIT,
        deprecated={1: Deprecation(NOW, SUNSET, "https://example.com/migrate")},
        timeout_ms=10_000,
        retry=RetryPolicy(5, (1.0, 5.0, 30.0, 120.0)),
        backlog_limit=100_000,
        allow=frozenset({"checkout", "gateway"}),
    )
    serialized = policy_as_json(policy)
    assert serialized == {
        "service": "orders",
        "weights": {"1": 90, "2": 10},
        "sticky": "header:x-user",
        "mirror": {"to": "3", "percent": 5},
        "fallback": ["1"],
        "whenAbsent": "wait",
        "deprecated": {
            "1": {"since": "2027-01-15T08:00:00Z", "sunset": "2027-01-31", "link": "https://example.com/migrate"}
        },
        "timeout": "10s",
        "retry": {"attempts": 5, "delays": ["1s", "5s", "30s", "2m"]},
        "backlogLimit": 100_000,
        "allow": ["checkout", "gateway"],
    }
    assert parse_policy("orders", json.loads(json.dumps(serialized))) == policy


def test_empty_or_null_keys_give_the_default_policy() -> None:
    assert build_policy() == Policy("orders")
    assert build_policy(**dict.fromkeys(("weights", "sticky", "mirror", "fallback", "timeout"))) == Policy("orders")
    assert policy_as_json(Policy("orders")) == {"service": "orders"}


@pytest.mark.parametrize("majors", [("1", "2"), (1, 2)])
def test_major_versions_may_be_strings_or_numbers(majors: tuple[Any, Any]) -> None:
    one, two = majors
    policy = build_policy(
        weights={one: 1, two: 0}, mirror={"to": two, "percent": 0.5}, fallback=[two], deprecated={one: None}
    )
    assert policy == Policy(
        "orders",
        weights={1: 1, 2: 0},
        sticky="",
        mirror=Mirror(2, 0.5),
        fallback=(2,),
        when_absent=WhenAbsent.FALLBACK,
        deprecated={1: Deprecation(NOW)},
    )


def test_when_absent_key_defaults_to_fallback_if_a_fallback_list_is_set() -> None:
    assert build_policy(fallback=["1"]).when_absent is WhenAbsent.FALLBACK
    assert build_policy(fallback=["1"], whenAbsent="fail").when_absent is WhenAbsent.FAIL
    assert build_policy(fallback=["1"], whenAbsent="wait").when_absent is WhenAbsent.WAIT
    assert build_policy(fallback=[]).when_absent is None


@pytest.mark.parametrize("fallback", [[], ["1"]])
@pytest.mark.parametrize("when_absent", [None, "wait", "fail", "fallback"])
def test_when_absent_key_is_serialized_only_if_it_differs_from_the_default(
    fallback: list[str], when_absent: str | None
) -> None:
    if when_absent == "fallback" and not fallback:
        return
    policy = build_policy(fallback=fallback, whenAbsent=when_absent)
    serialized = policy_as_json(policy)
    usual = "fallback" if fallback else None
    assert serialized.get("whenAbsent") == (None if when_absent == usual else when_absent)
    assert parse_policy("orders", serialized) == policy


@pytest.mark.parametrize(
    ("written", "ms"),
    [
        (date(2027, 1, 31), SUNSET),
        (datetime(2027, 1, 31), SUNSET),
        (datetime(2027, 1, 31, tzinfo=UTC), SUNSET),
        ("2027-01-31", SUNSET),
        ("2027-01-31T02:00:00.5+02:00", SUNSET + 500),
    ],
)
def test_sunset_accepts_dates_datetimes_and_strings(written: object, ms: int) -> None:
    assert build_policy(deprecated={1: {"sunset": written}}).deprecated[1].sunset_ms == ms


def test_deprecation_start_defaults_to_now_and_survives_policy_updates() -> None:
    policy = build_policy(deprecated={1: {"since": "2026-01-01"}, 2: None, 3: {"sunset": "2020-01-01"}})
    first = int(datetime(2026, 1, 1, tzinfo=UTC).timestamp()) * 1000
    past = int(datetime(2020, 1, 1, tzinfo=UTC).timestamp()) * 1000
    assert [policy.deprecated[major].since_ms for major in (1, 2, 3)] == [first, NOW, past]
    later = parse_policy("orders", {"deprecated": {1: None, 2: None, 4: None}}, now_ms=NOW + 5, previous=policy)
    assert [later.deprecated[major].since_ms for major in (1, 2, 4)] == [first, NOW, NOW + 5]


@pytest.mark.parametrize(
    ("data", "location", "message"),
    [
        ([], "", "must be a map"),
        ("orders", "", "must be a map"),
        ({"wieghts": {}}, "wieghts", "did you mean weights?"),
        ({"when_absent": "fail"}, "when_absent", "did you mean whenAbsent?"),
        ({"zzz": 1}, "zzz", "choose from service, current, weights"),
        ({7: 1}, "7", "no such key"),
        ({"weights": [90, 10]}, "weights", "must be a map"),
        ({"weights": {"1": 0, "2": 0}}, "weights", "add up to 0"),
        ({"weights": {"1": -1}}, "weights.1", "greater than or equal to 0 (given: -1)"),
        ({"weights": {"1": True}}, "weights.1", "must be a whole number"),
        ({"weights": {"1": 0.5}}, "weights.1", "must be a whole number"),
        ({"weights": {"v1": 5}}, "weights.v1", "not a major version"),
        ({"weights": {True: 5}}, "weights.1", "not a major version"),
        ({"weights": {"1": 5, 1: 6}}, "weights", "1 is listed twice"),
        ({"weights": dict.fromkeys(range(101), 1)}, "weights", "at most 100 entries"),
        ({"sticky": "X-User"}, "sticky", "header:X-User"),
        ({"sticky": "query:a"}, "sticky", "header:X-User or cookie:session"),
        ({"sticky": "cookie:a=b"}, "sticky", "cookie:session"),
        ({"affinity": "cookie:"}, "affinity", "cookie:session"),
        ({"sticky": "header:"}, "sticky", "header:X-User"),
        ({"sticky": "header:a b"}, "sticky", "header:X-User"),
        ({"sticky": "header:Meshq-Key"}, "sticky", "go to the same version anyway"),
        ({"sticky": "header:Meshq-Token"}, "sticky", "is not forwarded by the mesh"),
        ({"sticky": "header:Connection"}, "sticky", "is not forwarded by the mesh"),
        ({"sticky": 5}, "sticky", "must be a string"),
        ({"mirror": "3"}, "mirror", "must be a map"),
        ({"mirror": {"percent": 5}}, "mirror.to", "is required"),
        ({"mirror": {"to": 3}}, "mirror.percent", "is required"),
        ({"mirror": {"to": 3, "percent": 101}}, "mirror.percent", "less than or equal to 100"),
        ({"mirror": {"to": 3, "percent": -1}}, "mirror.percent", "greater than or equal to 0"),
        ({"mirror": {"to": 3, "percent": "5%"}}, "mirror.percent", "must be a number"),
        ({"mirror": {"to": 3, "percent": 5, "precent": 5}}, "mirror.precent", "did you mean percent?"),
        (
            {"mirror": {"to": 3, "percent": 5}, "weights": {3: 1, 2: 0}},
            "mirror",
            "the weights send every call to version 3 already",
        ),
        ({"fallback": "1"}, "fallback", "must be a list"),
        ({"fallback": ["1", 1]}, "fallback", "1 is listed twice"),
        ({"fallback": ["one"]}, "fallback.0", "not a major version"),
        ({"whenAbsent": "fallback"}, "whenAbsent", "needs a list of versions"),
        ({"whenAbsent": "queue"}, "whenAbsent", "must be 'wait', 'fallback' or 'fail'"),
        ({"whenAbsent": ["wait"]}, "whenAbsent", "must be 'wait', 'fallback' or 'fail'"),
        ({"deprecated": ["1"]}, "deprecated", "must be a map"),
        ({"deprecated": {"x": None}}, "deprecated.x", "not a major version"),
        ({"deprecated": {"1": "2027-01-31"}}, "deprecated.1", "must be a map"),
        ({"deprecated": {"1": {"sunset": "soon"}}}, "deprecated.1.sunset", "not a date such as"),
        ({"deprecated": {"1": {"sunset": 2027}}}, "deprecated.1.sunset", "not a date such as"),
        ({"deprecated": {"1": {"sunset": "2027-02-30"}}}, "deprecated.1.sunset", "not a date such as"),
        ({"deprecated": {"1": {"sunset": "1969-12-31"}}}, "deprecated.1.sunset", "before 1970"),
        (
            {"deprecated": {"1": {"since": "2027-01-02", "sunset": "2027-01-01"}}},
            "deprecated.1.sunset",
            "must not be earlier than",
        ),
        ({"deprecated": {"1": {"link": "example.com"}}}, "deprecated.1.link", "not a link"),
        ({"deprecated": {"1": {"link": "ftp://example.com"}}}, "deprecated.1.link", "not a link"),
        ({"deprecated": {"1": {"link": 'https://a/">; rel="x'}}}, "deprecated.1.link", "not a link"),
        ({"deprecated": {"1": {"link": "https://a/\r\nX: y"}}}, "deprecated.1.link", "not a link"),
        ({"deprecated": {"1": {"link": "https://a/" + "x" * 2000}}}, "deprecated.1.link", "at most 2000"),
        ({"deprecated": {"1": {"sunst": 1}}}, "deprecated.1.sunst", "did you mean sunset?"),
        ({"timeout": 86_400.5}, "timeout", "to 24h"),
        ({"timeout": "10x"}, "timeout", "not a duration"),
        ({"timeout": "0s"}, "timeout", "from 1ms to 24h"),
        ({"timeout": "25h"}, "timeout", "from 1ms to 24h"),
        ({"retry": {"attempts": 0}}, "retry.attempts", "greater than or equal to 1"),
        ({"retry": "100:1s"}, "retry.attempts", "less than or equal to 99"),
        ({"retry": "often"}, "retry", "neither 5:1s"),
        ({"retry": True}, "retry.attempts", "must be a whole number"),
        ({"retry": {"delays": ["13d"]}}, "retry.delays.0", "from 0s to 12d"),
        ({"retry": {"delays": ["1s"] * 99}}, "retry.delays", "at most 98 entries"),
        ({"retry": {"delay": ["1s"]}}, "retry.delay", "did you mean delays?"),
        ({"retry": {"delays": "1s"}}, "retry.delays", "must be a list"),
        ({"backlogLimit": -1}, "backlogLimit", "greater than or equal to 0"),
        ({"backlogLimit": "100"}, "backlogLimit", "must be a whole number"),
        ({"backlogLimit": True}, "backlogLimit", "must be a whole number"),
        ({"fastPath": "yes"}, "fastPath", "true or false"),
        ({"allow": "checkout"}, "allow", "must be a list"),
        ({"allow": ["Checkout"]}, "allow.0", "'Checkout' is not a service name"),
        ({"allow": ["a"] * 1001}, "allow", "at most 1000 entries"),
        ({"scale": [1]}, "scale", "must be a map"),
        ({"scale": {"mni": 1}}, "scale.mni", "did you mean min?"),
        ({"scale": {"max": 0}}, "scale.max", "greater than or equal to 1"),
        ({"scale": {"max": True}}, "scale.max", "must be a whole number"),
        ({"scale": {"max": 10_001, "min": 30}}, "scale.max", "less than or equal to 10000"),
        ({"scale": {"min": 21}}, "scale.min", "above max, which is 20"),
        ({"scale": {"min": 3, "versions": {1: {"max": 2}}}}, "scale.versions.1.min", "3 is above max, which is 2"),
        ({"scale": {"wait": "0.5ms"}}, "scale.wait", "from 1ms to 24h"),
        ({"scale": {"quantile": 1}}, "scale.quantile", "less than 1"),
        ({"scale": {"quantile": "0.9"}}, "scale.quantile", "must be a number"),
        ({"scale": {"versions": {"1": {"versions": {}}}}}, "scale.versions.1.versions", "no such key"),
    ],
)
def test_invalid_policy_is_rejected_with_location_and_message(data: object, location: str, message: str) -> None:
    errors = validation_errors(data)
    assert list(errors) == [location]
    assert message in errors[location]
    if not any(rule in message for rule in BEYOND_JSON_SCHEMA):
        assert not SCHEMA.is_valid(json.loads(json.dumps(data)))


def test_all_validation_errors_are_reported_together() -> None:
    errors = validation_errors(
        {
            "weights": {"1": -1, "2": "x"},
            "mirror": {"to": "x", "percent": 500},
            "fallback": 5,
            "whenAbsent": "never",
            "deprecated": {"1": {"sunset": "soon", "link": "here"}, "2": {"since": 1}},
            "tiemout": "10s",
            "allow": ["ok", "Not Ok", "reply"],
        }
    )
    assert set(errors) == {
        *("weights.1", "weights.2", "mirror.to", "mirror.percent", "fallback", "whenAbsent", "tiemout"),
        *("allow.1", "allow.2"),
        *("deprecated.1.sunset", "deprecated.1.link", "deprecated.2.since"),
    }


def test_deprecation_link_accepts_an_upper_case_url_scheme() -> None:
    assert build_policy(deprecated={1: {"link": "HTTPS://a/b"}}).deprecated[1].link == "HTTPS://a/b"


def test_mirror_percentage_of_nan_is_rejected() -> None:
    assert list(validation_errors({"mirror": {"to": 3, "percent": float("nan")}})) == ["mirror.percent"]


def test_policy_whose_service_key_names_another_service_is_rejected() -> None:
    with pytest.raises(ValueError, match="does not match 'orders'"):
        build_policy(service="billing")


@pytest.mark.parametrize(("unit", "limit"), [("ms", 86_400_000), ("s", 86_400), ("m", 1440), ("h", 24), ("d", 1)])
def test_timeout_is_accepted_up_to_24_hours_in_every_unit(unit: str, limit: int) -> None:
    for number in (limit, f"{limit}.0", f"{limit - 1}.999", limit // 2 + 1, limit // 10 + 1, "01"):
        assert SCHEMA.is_valid({"timeout": f"{number}{unit}"})
        assert build_policy(timeout=f"{number}{unit}").timeout_ms
    for number in (0, "0.0", f"{limit}.001", limit + 1, limit * 10):
        assert not SCHEMA.is_valid({"timeout": f"{number}{unit}"})
        assert list(validation_errors({"timeout": f"{number}{unit}"})) == ["timeout"]


@pytest.mark.parametrize("written", ["1m30s", "90", 90, 90.0, "1.5m"])
def test_durations_are_returned_and_sent_in_normal_form(written: object) -> None:
    def build_document(value: object) -> dict[str, Any]:
        scale = {"wait": value, "versions": {"1": {"idle": value}}}
        return {"timeout": value, "retry": {"attempts": 2, "delays": [value]}, "scale": scale}

    document = build_document(written)
    assert SCHEMA.is_valid(document)
    assert policy_as_json(build_policy(**document)).items() >= build_document("90s").items()
    assert normalize_durations(document) == build_document("1.5m" if written == "1.5m" else "90s")


def test_sum_above_the_maximum_is_rejected() -> None:
    assert list(validation_errors({"timeout": "23h61m", "retry": "2:12d1s"})) == ["timeout", "retry.delays.0"]


def test_versions_inherit_the_scaling_targets_of_the_service() -> None:
    scale = {"min": 1, "max": 30, "wait": "2500ms", "quantile": 0.99, "lead": "8s", "idle": "2m", "stabilization": "0s"}
    scale["versions"] = {"1": {"max": 2, "min": 0}, "3": {"min": 25}}
    policy = build_policy(scale=scale)
    assert policy.scale is not None
    assert policy.scale.get_policy(2) == ScalingPolicy(2.5, 0.99, 1, 30, 8.0, 120.0, 0.0)
    assert policy.scale.get_policy(1) == ScalingPolicy(2.5, 0.99, 0, 2, 8.0, 120.0, 0.0)
    assert policy_as_json(policy)["scale"] == scale
    assert read_policy("orders", write_policy(policy)) == policy


def test_scaling_settings_from_cli_options_accept_numbers_as_strings() -> None:
    assert parse_text_settings({"max": "12", "quantile": "0.9"}) == ScalingPolicy(max=12, quantile=0.9)
    with pytest.raises(ValueError, match="quantile: must be a number"):
        parse_text_settings({"quantile": "nan"})


@pytest.mark.parametrize(
    "corrupt",
    [
        {"weights": {"1": 0}},
        {"weights": {"1": -1, "2": 5}},
        {"mirror": [2, float("nan")]},
        {"deprecated": {"1": [0, None, "https://a/\r\nX: y"]}},
        {"deprecated": {"1": [0, None, "https://a/\n"]}},
        {"fallback": "12", "when_absent": "fallback"},
        {"timeout_ms": 0, "backlog_limit": True, "sticky": "\ud800"},
        {"scale": {"default": {"min": 3, "max": 2}}},
        {"scale": {"default": {"wait": 0}}},
        {"split": [[[1, 0, 0, ["\n"], ""], [], 1], [None, [], 1]]},
        {"schedules": [["daily", "@daily", "UTC", "/", "ew==", ""]]},  # the body is `{`
        {"schedules": [["daily", "@daily", "UTC", "/", "MSAg", ""]]},  # `1` with padding, which no size limit counts
        {"split": [{"weight": 1}, {"weight": 1}]},
        {"split": [[[1, 0, 0], [], 1], [[1, 1, 0], [], 0, [{"header": "x-a", "value": "1", "type": "regex"}]]]},
    ],
)
def test_policy_decoder_marks_corrupt_keys_and_keeps_valid_ones(corrupt: dict[str, Any]) -> None:
    policy = read_policy("orders", json.dumps(corrupt | {"allow": ["shop"]}).encode())
    assert policy_as_json(policy) == policy_as_json(build_policy(allow=["shop"]))
    assert policy.unreadable_fields - {"when_absent"} == corrupt.keys() - {"when_absent"}


@pytest.mark.parametrize("key", ["sticky", "affinity"])
def test_cookie_keeps_its_case_and_is_stored_under_a_key_that_older_releases_ignore(key: str) -> None:
    policy = build_policy(**{key: "cookie: JSESSIONID"})

    assert policy_as_json(policy)[key] == "cookie:JSESSIONID"
    assert json.loads(write_policy(policy)) == {f"{key}_cookie": "JSESSIONID"}
    assert read_policy("orders", write_policy(policy)) == policy
    assert read_policy("orders", json.dumps({f"{key}_cookie": 5}).encode()).unreadable_fields == {key}


@pytest.mark.parametrize(("sticky", "stored"), [("", {}), ("cookie:new", {"sticky_cookie": "new"})])
def test_header_from_an_older_release_overrides_a_cookie_until_the_next_edit(sticky: str, stored: object) -> None:
    policy = read_policy("orders", b'{"sticky_cookie": "old", "sticky": "x-user"}')

    assert policy.sticky == "x-user"
    assert json.loads(write_policy(replace(policy, sticky=sticky))) == stored


def test_empty_allow_list_stays_empty_after_a_round_trip() -> None:
    policy = build_policy(allow=[])
    assert policy.allow == frozenset()
    assert parse_policy("orders", policy_as_json(policy)) == policy


@pytest.mark.parametrize(
    ("value", "retry"),
    [
        ("3:1s,2s", RetryPolicy(3, (1.0, 2.0))),
        ("3", RetryPolicy(3)),
        ({"attempts": 1}, RetryPolicy(1)),
        ({"delays": ["12d", "1500ms"]}, RetryPolicy(5, (12 * 86_400.0, 1.5))),
    ],
)
def test_retry_accepts_short_form_and_map(value: object, retry: RetryPolicy) -> None:
    assert build_policy(retry=value).retry == parse_retry_policy(value) == retry


def test_unknown_major_versions_produce_warnings() -> None:
    policy = build_policy(
        weights={1: 1, 2: 0, 3: 5}, mirror={"to": 4, "percent": 1}, fallback=[1, 5], deprecated={1: None}
    )
    assert find_policy_warnings(policy, {1, 2}) == [
        "weights: no instance of orders ever served v3 (it has v1, v2)",
        "mirror.to: no instance of orders ever served v4 (it has v1, v2)",
        "fallback: no instance of orders ever served v5 (it has v1, v2)",
    ]
    assert find_policy_warnings(policy, {1, 3, 4, 5}) == []
    assert find_policy_warnings(build_policy(weights={1: 1}), ()) == [
        "weights: no instance of orders ever served v1 (it has no version yet)"
    ]


@pytest.mark.parametrize("when_absent", ["wait", "fail"])
def test_fallback_list_without_effect_produces_a_warning(when_absent: str) -> None:
    warning = f"whenAbsent: {when_absent} turns fallback off"
    assert find_policy_warnings(build_policy(fallback=[1], whenAbsent=when_absent), {1}) == [warning]
    assert find_policy_warnings(build_policy(fallback=[1]), {1}) == []


def test_fields_that_a_later_release_has_appended_are_ignored_and_survive_an_edit() -> None:
    known = {
        "split": [{"match": {"version": "1.0.0"}, "weight": 9}, {"match": {"version": "1.1.0"}, "weight": 1}],
        "mirror": {"to": 2, "percent": 5},
        "deprecated": {1: {"since": "2026-01-01"}},
        "retry": "3:1s",
        "limits": [{"rate": "5/s"}],
        "schedules": [{"name": "daily", "cron": "@daily", "path": "/"}],
    }
    later = json.loads(write_policy(build_policy(**known))) | {"quota": {"shop": 100}}
    later["schedules"][0].append("")  # an empty `exact_body` is omitted only if it comes last
    records = [*later["split"], later["mirror"], later["deprecated"]["1"], later["retry"]]
    for record in (*records, *later["limits"], *later["schedules"]):
        record.append("new")

    policy = read_policy("orders", json.dumps(later).encode())
    assert replace(policy, original=b"") == build_policy(**known)

    edited = RoutePolicy.model_validate(known | {"timeout": "3s", "mirror": None}).to_policy(
        "orders", previous_policy=policy
    )
    del later["mirror"]
    assert json.loads(write_policy(edited)) == later | {"timeout_ms": 3000}


@pytest.mark.parametrize(
    ("stored", "understood"),
    [
        ('{"allow": {"shop": "GET"}, "timeout_ms": 3000, "quota.of": 1}', {"timeout": "3s"}),
        ('{"allow": [{"service": "shop"}], "when_absent": "fallback", "fallback": {"1": 90}}', {}),
        ('{"allow": null}', {}),
        ('{"allow": "shop"}', {}),
        ('["shop"]', {}),
        ("{", {}),
        ("[" * 50_000, {}),
    ],
)
def test_stored_policy_with_an_unreadable_allow_list_allows_only_the_control_api(
    stored: str, understood: dict[str, Any]
) -> None:
    policy = read_policy("orders", stored.encode())
    assert policy_as_json(policy) == policy_as_json(parse_policy("orders", {**understood, "allow": ["meshq-control"]}))
    assert policy.check_readable("allow")


def test_allow_without_a_value_is_rejected() -> None:
    with pytest.raises(ValueError, match="write \\[] to allow no caller"):
        build_policy(allow=None)


def test_redacted_schedule_keeps_its_numbers_and_gets_its_secret_back() -> None:
    def build(amount: str, password: str) -> Policy:
        body = {"amount": parse_number(amount), "password": password}
        return build_policy(schedules=[{"name": "daily", "cron": "@daily", "path": "/", "body": body}])

    amount, edited_amount = "1.00000000000000000001", "1.00000000000000000002"
    stored = build(amount, "secret")

    assert redact_policy(stored) == build(amount, "[redacted]")
    assert find_replaced_values(stored, build(amount, "new"))["schedules"][0]["body"]["password"] == "[redacted]"
    assert restore_secrets(build(edited_amount, "[redacted]"), stored) == build(edited_amount, "secret")
