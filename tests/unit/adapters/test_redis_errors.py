"""Errors of Redis functions are classified the same way for every server version."""

import pytest
from redis.exceptions import ResponseError

from meshq.adapters.redis.url import explain, is_of_its_keys, parse

LOCATION = " script: meshq_register, on @user_function:12."


@pytest.mark.parametrize(
    ("prefix", "cause"),
    [
        pytest.param("", "The user executing the script can't run this command or subcommand", id="Redis 7.0"),
        pytest.param("ACL failure in script: ", "User shop has no permissions to run the 'zadd' command", id="Redis 8"),
    ],
)
def test_acl_failure_in_a_function_is_a_missing_permission(prefix: str, cause: str) -> None:
    error = ResponseError(prefix + cause + LOCATION)
    assert not is_of_its_keys(error)
    message = explain(error, parse("redis://localhost"), 1)
    assert f"{cause};" in message
    assert "meshq policy apply" in message


def test_type_error_in_a_function_is_attributed_to_the_data() -> None:
    assert is_of_its_keys(ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value" + LOCATION))
