"""The embedded Redis gives the same replies as a real one. The other contract tests compare them under meshq's scripts."""

from random import Random
from typing import Any

import pytest
import redis

from meshq.redis.embedded.functions import FunctionLibrary
from meshq.redis.embedded.keyspace import COMMANDS, Keyspace

pytestmark = pytest.mark.redis

TEMPLATES = """
    DEL any; EXISTS any any; PEXPIRE any ttl; PEXPIRE any 7000000 LT; PEXPIRE any 5000000 GT
    GET string; MGET any any; GETRANGE string 0 count; SET string name; SET string name PX ttl
    HGET hash name; HMGET hash name name; HGETALL hash; HKEYS hash; HLEN hash; HEXISTS hash name
    HSET hash name number name number; HSETNX hash name name; HDEL hash name name
    SADD set name name; SREM set name; SISMEMBER set name; SRANDMEMBER set 100; SPOP set 100
    ZADD zset number name number name; ZADD zset GT number name; ZREM zset name; ZCARD zset; ZSCORE zset name
    ZRANGE zset rank rank; ZRANGE zset rank rank WITHSCORES; ZRANGEBYSCORE zset score score
    ZRANGEBYSCORE zset score score WITHSCORES LIMIT 0 count
    ZADD index 0 name 0 name 0 name; ZRANGE index lex lex BYLEX REV LIMIT 0 count; ZRANGEBYLEX index lex lex LIMIT 0 count
    ZLEXCOUNT index lex lex; ZREMRANGEBYLEX index lex lex
    XADD stream MAXLEN = 3 id name name; XRANGE stream start + COUNT count; XREVRANGE stream + - COUNT count
    GET any; HLEN any; ZCARD any; SISMEMBER any name
"""
CHOICES = {
    "any": "string hash set zset index stream",
    "name": "a b c cc d",
    "number": "1 2 -3 1.5 1700000000000",
    "count": "1 2 9",
    "ttl": "0 -0 1000000 9000000",
    "rank": "0 1 9 -1 -2 -9",
    "score": "-inf +inf 1 (1 2 (2",
    "lex": "- + [b (b [c (c",
    "id": "1-1 1-2 2-0 9-0 10-0",
    "start": "- 1-2 (1-2 9",
}
UNORDERED = (b"SRANDMEMBER", b"SPOP")


def get_reply(run: Any, *args: Any) -> Any:
    try:
        return run(*args)
    except redis.ResponseError as error:
        return "WRONGTYPE" if "WRONGTYPE" in str(error) else "error"


def test_random_commands_get_the_same_replies(redis_url: str) -> None:
    templates = [template.split() for template in TEMPLATES.strip().replace("\n", ";").split(";")]
    assert {name.encode() for name, *_ in templates} == COMMANDS.keys() - {b"INFO", b"TIME"}
    keyspace = Keyspace()
    rng = Random(0)
    with redis.Redis.from_url(redis_url, protocol=2) as client:
        client.response_callbacks.clear()
        for _ in range(5000):
            name, *args = [rng.choice(CHOICES.get(word, word).split()).encode() for word in rng.choice(templates)]
            if args[-1] in (b"LT", b"GT") and keyspace.expiries_ms.get(args[0]) == int(args[1]):
                continue  # the outcome depends on the time since the last PEXPIRE
            expected = get_reply(client.execute_command, name.decode(), *args)
            actual = get_reply(COMMANDS[name], keyspace, *args)
            assert sorted(actual) == sorted(expected) if name in UNORDERED else actual == expected, (name, args)


@pytest.mark.parametrize(
    "expression",
    [
        "{1.9, -1.9, true, false, 'text', {{}}, nil, 1}",
        "cmsgpack.pack({{}, {a = 1}, {[2] = 1}, 1700000000000, -1, 0.1, false, '\\255'})",
        "cmsgpack.unpack('\\147\\1\\192\\3')[3]",
        "{cmsgpack.unpack_limit('\\147\\1\\2\\3', 2, 1)}",
        "{cmsgpack.unpack_limit('\\147\\1\\2\\3', 3, 1)}",
        "{(pcall(cmsgpack.unpack, '\\147')), (pcall(cmsgpack.unpack, ''))}",
        "(pcall(function() return misspelt end))",
        "{redis.pcall('GET', 'a') == false, redis.pcall('MGET', 'a')[1] == false}",
        "{redis.pcall('HSET', 'a', 1700000000001, 0.5), redis.pcall('HGETALL', 'a')}",
        "type(redis.pcall('GET', false).err)",
    ],
)
def test_lua_values_are_converted_in_the_same_way(redis_url: str, expression: str) -> None:
    library = FunctionLibrary(
        f"redis.register_function{{function_name='f', callback=function() return {expression} end}}"
    )

    with redis.Redis.from_url(redis_url, protocol=2) as client:
        assert library.call(Keyspace(), b"f", keys=[], args=[]) == client.eval(f"return {expression}", 0)
