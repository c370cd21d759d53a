"""Tests Redis URL parsing."""

import pytest

from meshq.redis.url import RedisKind, RedisUrl, parse_redis_url, read_shared_login


@pytest.mark.parametrize(
    ("url", "parsed", "where"),
    [
        ("redis://redis", RedisUrl(RedisKind.SERVER, False, (("redis", 6379),)), "redis:6379"),
        (
            "rediss://me:p%2Fss%40w@redis.shop:6380/3",
            RedisUrl(RedisKind.SERVER, True, (("redis.shop", 6380),), "me", "p/ss@w", 3),
            "redis.shop:6380",
        ),
        ("redis://:only@[::1]:7000", RedisUrl(RedisKind.SERVER, False, (("::1", 7000),), "", "only"), "[::1]:7000"),
        (
            "redis+sentinel://me:pass@s1,s2:5000,[::1]/main/2?sentinel_user=you&sentinel_password=p%26s",
            RedisUrl(
                RedisKind.SENTINEL,
                False,
                (("s1", 26379), ("s2", 5000), ("::1", 26379)),
                "me",
                "pass",
                2,
                "main",
                "you",
                "p&s",
            ),
            "'main' of the Sentinels at s1:26379, s2:5000, [::1]:26379",
        ),
        (
            "rediss+cluster://c1,c2/0",
            RedisUrl(RedisKind.CLUSTER, True, (("c1", 6379), ("c2", 6379))),
            "the cluster at c1:6379, c2:6379",
        ),
    ],
)
def test_valid_redis_url_is_parsed(url: str, parsed: RedisUrl, where: str) -> None:
    assert parse_redis_url(url) == parsed
    assert parsed.location == where


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("amqp://redis", "must start with a Redis scheme"),
        ("redissentinel://redis/main", "must start with a Redis scheme"),
        ("redis://a,b", "one host"),
        ("redis://redis:port", "invalid host"),
        ("redis://redis:70000", "invalid host"),
        ("redis://u:s3cret/x@redis", "invalid host"),
        ("redis://u:s3cret#x@redis", "invalid host"),
        ("redis://u:s3cret?x@redis", "invalid host"),
        ("redis://u:s3cret[x@redis", "invalid host"),
        ("redis+sentinel://u:1/s3cret@s1/0", "invalid host"),
        ("redis+sentinel://s1,redis+sentinel://s2/0", "invalid host"),
        ("redis://redis/zero", "must be a database number"),
        ("redis://redis/0/1", "must be a database number"),
        ("redis://redis?ssl_cert_reqs=none", "MESHQ_TLS_CA"),
        ("redis+sentinel://s1,s2", "does not name the Sentinel master"),
        ("redis+sentinel://s1,s2/main/zero", "must be a database number"),
        ("redis+sentinel://s1/main?password=s3cret", "sentinel_password"),
        ("redis+cluster://c1,c2/3", "a Redis cluster has only database 0"),
        ("redis+cluster://c1,,c2", "invalid host"),
    ],
)
def test_invalid_redis_url_error_omits_password(url: str, why: str) -> None:
    with pytest.raises(ValueError, match=why) as raised:
        parse_redis_url(url)
    assert "s3cret" not in str(raised.value)


def test_shared_login_must_name_the_database_of_the_control_plane() -> None:
    environment = {"MESHQ_SERVICE_REGISTRY_URL": "redis://redis.infra"}
    assert read_shared_login(environment | {"MESHQ_REGISTRY_URL": "redis://localhost/0"}) == "redis://redis.infra"
    with pytest.raises(ValueError, match="use 3, as in MESHQ_REGISTRY_URL"):
        read_shared_login(environment | {"MESHQ_REGISTRY_URL": "redis://redis.infra/3"})


def test_plus_in_a_password_is_not_a_space() -> None:
    url = parse_redis_url("redis+sentinel://:a+b@s1/main?sentinel_user=c+d&sentinel_password=e+f%2Bg%20h==")
    assert (url.password, url.sentinel_user, url.sentinel_password) == ("a+b", "c+d", "e+f+g h==")
