"""Gateway access control: IP allow lists, API keys, tokens, rate limits and CORS."""

import asyncio
import gzip
import json
import ssl
import time
from base64 import b64encode
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path

import jwt
import pytest
import trustme
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from meshq.core.http.messages import Headers, HttpResponse, get_header
from meshq.gateway import rate_limit
from meshq.gateway.access import AccessGuard, AccessGuardFactory, Section
from meshq.gateway.auth.api_keys import parse_api_keys
from meshq.gateway.auth.jwt_auth import JwksKeySet
from meshq.gateway.config.access import AccessRules, ClientRateLimit, TokenRules
from meshq.gateway.config.loader import load_config
from meshq.gateway.config.routes import Cors
from meshq.gateway.cors import CorsPolicy
from meshq.gateway.matching import RequestAttributes
from meshq.gateway.rate_limit import RateLimiter, SharedRateLimits
from meshq.gateway.rules import compile_config
from meshq.interfaces import StoreUnavailableError
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.runtime.clock import ManualClock
from meshq.store.client import RedisStore
from tests.support.fakes.doubles import until
from tests.support.gateway import RunningGateway, poll_until
from tests.support.gateway_cluster import RecordingApp
from tests.support.http_tools import running_server


class FakeTime:
    now = 1000.0


def to_section(settings: object) -> Section:
    return Section(AccessRules.model_validate(settings), "shop", "shop")


def create_guard(folder: Path = Path(), time: type[FakeTime] = FakeTime, **settings: object) -> AccessGuard:
    return AccessGuard(to_section(settings), folder, lambda: time.now)


def get_status(found: Headers | HttpResponse) -> int:
    return found.status if isinstance(found, HttpResponse) else 200


def test_networks_allow_list_rejects_other_addresses() -> None:
    near = create_guard(networks=["10.0.0.0/8", "2001:db8::/32"])
    addresses = ("10.1.2.3", "::ffff:10.1.2.3", "2001:db8::7", "11.0.0.1", "::ffff:11.0.0.1", "unknown")
    behind_azure = ("10.1.2.3:49152", "[2001:db8::7]:49152", "11.0.0.1:49152")
    assert [get_status(near.admit([], each)) for each in addresses] == [200, 200, 200, 403, 403, 403]
    assert [get_status(near.admit([], each)) for each in behind_azure] == [200, 200, 403]
    rejection = near.admit([], "11.0.0.1")
    assert isinstance(rejection, HttpResponse)
    assert b"access.networks of shop does not allow 11.0.0.1" in rejection.body


async def test_non_canonical_forms_of_restricted_path_cannot_bypass_access_rules(tmp_path: Path) -> None:
    text = """
listeners: [{port: PORT}]
routes:
  - rules:
      - {backendRefs: [orders]}
      - {matches: [{path: /admin}], access: {networks: [192.0.2.0/24]}, backendRefs: [orders]}
      - {matches: [{path: /admin/Login}], backendRefs: [orders]}
      - {matches: [{path: {type: Exact, value: /Metrics}}], backendRefs: []}
"""
    expected = {"/admin": 403, "/Metrics": 500, "/Orders/": 200, "/Administrator": 200, "/admin/Login": 200}
    expected |= dict.fromkeys(("/ADMIN/users", "/%41dmin", "/admin#x", "/;%2fx/admin", "/metrics", "/Metrics/"), 400)

    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders")
        assert {path: (await gateway.request(f"GET {path}")).status for path in expected} == expected


def test_api_key_is_accepted_as_basic_auth_or_bearer_token_or_x_api_key_header(tmp_path: Path) -> None:
    digest = sha256(b"k2").hexdigest()
    (tmp_path / "clients").write_text(f"# partners\nacme: k1\n\nglobex: sha256:{digest}\n")
    access_guard = create_guard(tmp_path, clients="clients")

    def basic(text: bytes) -> Headers:
        return [(b"Authorization", b"Basic " + b64encode(text))]

    for credentials, name in (
        (basic(b"acme:k1"), b"acme"),
        ([(b"authorization", b"bearer k2")], b"globex"),
        ([(b"x-api-key", b"k2")], b"globex"),
    ):
        found = access_guard.admit([(b"X-Forwarded-User", b"root"), *credentials, (b"Accept", b"*/*")], "::1")
        assert found == [(b"Accept", b"*/*"), (b"X-Forwarded-User", name)]
    for wrong in (
        [],
        basic(b"acme:k2"),
        basic(b"nobody:"),
        basic(b"acme"),
        [(b"Authorization", b"Basic !")],
        [(b"X-API-Key", b"")],
    ):
        rejection = access_guard.admit(wrong, "::1")
        assert isinstance(rejection, HttpResponse)
        assert rejection.status == 401
        assert get_header(rejection.headers, b"www-authenticate")


def test_invalid_api_key_file_is_reported_without_leaking_keys() -> None:
    for text, expected in (
        ("acme: secret key\n", "line 1: expected `name: key`"),
        ("a: b\na: c\n", "line 2: duplicate client name a"),
    ):
        with pytest.raises(ValueError, match=expected) as error:
            parse_api_keys(text.encode(), Path("clients"))
        assert "secret" not in str(error.value)


def test_rate_limit_is_tracked_per_client(monkeypatch: pytest.MonkeyPatch) -> None:
    class Later(FakeTime):
        now = 5.0

    limited = create_guard(time=Later, rate={"requests": 3, "per": "30s"})
    assert [get_status(limited.admit([], "10.0.0.1")) for _ in range(5)] == [200, 200, 200, 429, 429]
    rejection = limited.admit([], "10.0.0.1")
    assert isinstance(rejection, HttpResponse)
    assert get_header(rejection.headers, b"retry-after") == b"10"
    assert b"access.rate of shop allows 3 requests in 30s: retry in 10 s" in rejection.body
    assert [get_status(limited.admit([], f"::ffff:10.0.0.{host}")) for host in range(1, 6)] == [429, 200, 200, 200, 200]
    assert get_status(limited.admit([], "10.0.0.1:49152")) == 429, "another port makes no other client"
    # An IPv6 client controls a whole /64.
    assert [get_status(limited.admit([], f"2001:db8::{host}")) for host in range(4)] == [200, 200, 200, 429]
    Later.now += 10
    assert [get_status(limited.admit([], "10.0.0.1")) for _ in range(2)] == [200, 429]
    Later.now += 1000
    assert [get_status(limited.admit([], "10.0.0.1")) for _ in range(4)] == [200, 200, 200, 429]
    # Clients cannot exhaust memory by using many addresses.
    monkeypatch.setattr(rate_limit, "MAX_TRACKED_CLIENTS", 10)
    for host in range(100):
        limited.admit([], f"10.1.0.{host}")
    assert len(limited._client_limiter._full_at_by_client) == 10  # type: ignore[union-attr]


def test_address_rate_limit_applies_before_authentication(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    limited = create_guard(tmp_path, clients="clients", addressRate={"requests": 3, "per": "1m"})
    keys: list[Headers] = [[(b"X-API-Key", key)] for key in (b"a", b"b", b"k1", b"k1", b"c")]
    assert [get_status(limited.admit(key, "10.0.0.1")) for key in keys] == [401, 401, 200, 429, 429]
    rejection = limited.admit(keys[0], "10.0.0.1")
    assert isinstance(rejection, HttpResponse)
    assert b"access.addressRate of shop" in rejection.body
    assert get_status(limited.admit(keys[2], "10.0.0.2")) == 200


class FlakyStore:
    def __init__(self, limits):
        self._limits = limits
        self.unavailable = False

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        if self.unavailable:
            raise StoreUnavailableError("Redis is unavailable, says the test")
        return await self._limits.add_usage(service, usage_seconds)


async def test_gateways_share_rate_limit_and_count_locally_while_store_is_unavailable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "meshq.gateway.rate_limit")
    clock = ManualClock()
    limit = ClientRateLimit.model_validate({"requests": 4, "per": "1m"})

    redis = EmbeddedRedis(clock)
    store = FlakyStore(RedisStore(redis, mesh="default").limits)
    gateways = [SharedRateLimits(store, "gateway", clock.monotonic) for _ in range(2)]
    here, there = (RateLimiter(limit, "routes[0]", "access.rate of shop", each) for each in gateways)

    def passes(rate: RateLimiter, client: str = "ann") -> bool:
        return rate.check(client, clock.monotonic()) is None

    assert [passes(here) for _ in range(3)] == [True] * 3
    await until(lambda: redis.keyspace.values)
    assert passes(there)
    await until(lambda: there._full_at_by_client["ann"] >= clock.monotonic() + 60)
    assert not passes(there), "with its first request it has learned of the others"
    assert passes(there, "bob")
    clock.advance(15)
    assert [passes(there) for _ in range(2)] == [True, False]
    # While the store is unavailable, each gateway counts separately.
    store.unavailable = True
    assert [passes(each, "eve") for each in (here, there) for _ in range(5)] == [*[True] * 4, False] * 2
    await until(lambda: len(caplog.messages) == 2)
    assert "each replica enforces them separately" in caplog.messages[0]
    store.unavailable = False
    assert passes(here, "joe")
    await until(lambda: len(caplog.messages) == 3)
    assert "synchronised between replicas again" in caplog.messages[2]
    for each in gateways:
        await each.close()


def get_cors_headers(cors: CorsPolicy, origin: bytes | None) -> dict[bytes, bytes]:
    return dict(cors.build_headers(origin))


def test_cors_allows_only_configured_origins() -> None:
    some = CorsPolicy(
        Cors.model_validate(
            {
                "allowOrigins": ["https://a.example", "https://*.b.example"],
                "allowCredentials": True,
                "allowHeaders": ["X-A"],
            }
        )
    )
    for origin in (b"https://a.example", b"https://x.b.example"):
        assert get_cors_headers(some, origin) == {
            b"Access-Control-Allow-Origin": origin,
            b"Access-Control-Allow-Credentials": b"true",
            b"Vary": b"Origin",
        }
    for stranger in (b"http://a.example", b"https://b.example", b"https://.b.example", b"null", None):
        assert get_cors_headers(some, stranger) == {b"Vary": b"Origin"}
    asked = [(b"Origin", b"https://a.example"), (b"Access-Control-Request-Method", b"PUT")]
    preflight = some.build_preflight_response(asked)
    assert preflight.status == 204
    assert get_header(preflight.headers, b"access-control-allow-methods") == b"GET, HEAD, POST"
    assert get_header(preflight.headers, b"access-control-allow-headers") == b"X-A"
    everybody = CorsPolicy(Cors.model_validate({"allowOrigins": ["*"], "allowMethods": ["*"]}))
    assert get_cors_headers(everybody, b"null") == {b"Access-Control-Allow-Origin": b"*"}
    trusting = CorsPolicy(Cors.model_validate({"allowOrigins": ["*"], "allowCredentials": True}))
    assert get_cors_headers(trusting, b"https://c.example")[b"Access-Control-Allow-Origin"] == b"https://c.example"
    assert get_cors_headers(trusting, b"null") == {b"Vary": b"Origin"}
    assert get_header(everybody.build_preflight_response(asked).headers, b"access-control-allow-methods") == b"PUT"


def create_token(
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey, key_id: str = "k1", algorithm: str = "ES256", **claims: object
) -> bytes:
    body = {"iss": "https://login.example/", "sub": "ann", "aud": "shop", "exp": 4e9, "roles": ["a", "b"], **claims}
    return jwt.encode(
        {k: v for k, v in body.items() if v}, jwt.Key.load(key, algorithm), algorithm, {"kid": key_id}
    ).encode()


def write_keys(file: Path, **keys: ec.EllipticCurvePrivateKey) -> None:
    public = [jwt.algorithms.ECAlgorithm.to_jwk(key.public_key(), as_dict=True) | {"kid": k} for k, key in keys.items()]
    secret = {"kty": "oct", "k": "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXM", "kid": "secret"}
    file.write_text(json.dumps({"keys": [*public, secret]}))


def test_only_valid_tokens_from_configured_issuer_are_accepted(tmp_path: Path) -> None:
    key, other = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    write_keys(tmp_path / "jwks.json", k1=key)
    rules = {
        "issuer": "https://login.example/",
        "jwks": "jwks.json",
        "audiences": ["shop"],
        "claims": {"sub": "X-User", "roles": "X-Roles", "none": "X-None"},
    }
    guards = AccessGuardFactory(lambda: FakeTime.now)
    access_guard = guards.create(to_section({"tokens": rules}), tmp_path)
    assert access_guard is not None
    bearer = (b"Authorization", b"Bearer " + create_token(key, roles=["a", "b", "c,admin"]))
    unchecked = (b"authorization", b"Bearer " + create_token(other))
    assert access_guard.admit([(b"X-User", b"root"), (b"x-none", b"1"), bearer, unchecked], "::1") == [
        bearer,
        (b"X-User", b"ann"),
        (b"X-Roles", rb'["a","b","c\u002cadmin"]'),
    ]
    secret = jwt.Key.load("secret-secret-secret-secret-secret-s", "HS256")
    for wrong, expected in (
        (create_token(other), "Signature verification failed"),
        (create_token(key, "k2"), "the signing key is not in the issuer's JWKS"),
        (create_token(key, exp=1000), "expired"),
        (create_token(key, exp=None), "exp"),
        (create_token(key, aud="other"), "Audience"),
        (create_token(key, iss="https://evil.example/"), "issuer"),
        (jwt.encode({"sub": "ann"}, secret, "HS256", {"kid": "secret"}).encode(), "the signing key"),
        (jwt.encode({"sub": "ann"}, secret, "HS256", {"kid": "k1"}).encode(), "does not allow the token's algorithm"),
        (jwt.encode({"sub": "ann"}, None, "none", {"kid": "k1"}).encode(), ""),
        (b64encode(b'{"alg": ["ES256"], "kid": "k1"  }') + b".e30.", "does not allow the token's algorithm"),
        (b"x.y.z", ""),
        (jwt.encode({}, jwt.Key.load(key, "ES256"), "ES256", {"kid": "k1", "crit": ["\ud800"]}).encode(), ""),
    ):
        rejection = access_guard.admit([(b"Authorization", b"Bearer " + wrong)], "::1")
        assert isinstance(rejection, HttpResponse)
        assert rejection.status == 401
        assert expected.lower() in rejection.body.decode().lower()
    # With `claim`, tokens that have the same value for it count as one client.
    limit = {"requests": 2, "per": "1m", "claim": "tenant"}
    of_tenants = guards.create(to_section({"tokens": rules, "rate": limit}), tmp_path)
    assert of_tenants is not None
    credentials = [
        {"tenant": "t1"},
        {"tenant": "t1", "sub": "bob"},
        {"tenant": "t1"},
        {"tenant": "t2"},
        {},
        {},
        {},
        {"sub": "t1"},
    ]
    assert [
        get_status(of_tenants.admit([(b"Authorization", b"Bearer " + create_token(key, **claims))], "::1"))
        for claims in credentials
    ] == [200, 200, 429, 200, 200, 200, 429, 200]
    (tmp_path / "wrong").write_text("{}")
    with pytest.raises(ValueError, match="is not a valid JSON Web Key Set"):
        guards.create(to_section({"tokens": {**rules, "jwks": "wrong"}}), tmp_path)


@pytest.mark.slow
async def test_tokens_get_503_until_the_keys_can_be_downloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.gateway.auth.jwt_auth.UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS", 0)
    key, issuer = rsa.generate_private_key(65537, 2048), RecordingApp(b"<html>maintenance</html>")
    # Like Microsoft Entra ID's keys, this one does not name an algorithm.
    keys = {"keys": [jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True) | {"kid": "k1"}]}
    request = f"GET /\nAuthorization: Bearer {create_token(key, algorithm='PS384').decode()}"

    async with running_server(issuer) as (_, port):
        tokens = f"{{issuer: 'https://login.example/', jwks: 'http://127.0.0.1:{port}/', allowHttp: true, audiences: [shop]}}"
        routes = f"[{{access: {{tokens: {tokens}}}, rules: [{{backendRefs: [orders]}}]}}]"
        async with RunningGateway(tmp_path, f"listeners: [{{port: PORT}}]\nroutes: {routes}") as gateway:

            async def is_accepted() -> bool:
                return (await gateway.request(request)).status == 200

            await gateway.start_service("orders")
            assert [(await gateway.request(head)).status for head in (request, "GET /")] == [503, 401]
            issuer.response = HttpResponse(200, [], json.dumps(keys).encode())
            await poll_until(is_accepted)
    assert issuer.headers["user-agent"].startswith("meshq/")


@pytest.mark.slow
async def test_token_with_a_new_key_waits_for_the_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    issuer = RecordingApp()

    def publish(**keys: ec.EllipticCurvePrivateKey) -> None:
        write_keys(file := tmp_path / "jwks.json", **keys)
        issuer.response = HttpResponse(200, [(b"Content-Encoding", b"gzip")], gzip.compress(file.read_bytes()))

    publish(k1=old)
    async with running_server(issuer) as (_, port):
        tokens = f"{{issuer: 'https://login.example/', jwks: 'http://127.0.0.1:{port}/', allowHttp: true, audiences: [shop]}}"
        routes = f"[{{access: {{tokens: {tokens}}}, rules: [{{backendRefs: [orders]}}]}}]"
        async with RunningGateway(tmp_path, f"listeners: [{{port: PORT}}]\nroutes: {routes}") as gateway:
            await gateway.start_service("orders")
            publish(k1=old, k2=new)
            monkeypatch.setattr("meshq.gateway.auth.jwt_auth.UNKNOWN_KEY_REFRESH_INTERVAL_SECONDS", 0)
            request = f"POST /\nAuthorization: Bearer {create_token(new, 'k2').decode()}"
            responses = await asyncio.gather(*(gateway.request(request, b"body") for _ in range(5)))
            assert {(response.status, response.body) for response in responses} == {(200, b"body")}


@pytest.mark.parametrize("key_id", [{"kid": "k1"}, {}])
def test_signing_key_is_found_among_keys_with_the_same_or_no_id(key_id: dict[str, str]) -> None:
    ec_key, other = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    rsa_key = rsa.generate_private_key(65537, 2048)
    entries = [
        jwt.algorithms.ECAlgorithm.to_jwk(ec_key.public_key(), as_dict=True),
        jwt.algorithms.RSAAlgorithm.to_jwk(rsa_key.public_key(), as_dict=True),
        jwt.algorithms.ECAlgorithm.to_jwk(other.public_key(), as_dict=True) | {"key_ops": ["encrypt"]},
        {"kty": "RSA", "alg": "none"},
    ]
    keys, rules = (
        JwksKeySet("jwks.json", float),
        TokenRules(issuer="https://login.example/", jwks="jwks.json", audiences=("shop",)),
    )
    keys.load(json.dumps({"keys": [entry | key_id for entry in entries]}).encode())
    tokens = create_token(ec_key), create_token(rsa_key, algorithm="RS256"), create_token(other)
    assert [isinstance(keys.verify_token(token, rules), dict) for token in tokens] == [True, True, False]


@pytest.mark.parametrize(
    ("scheme", "location", "error"),
    [
        ("https", "http://127.0.0.1/", "not an https URL"),
        ("http", "http://169.254.169.254/", "outside the cluster"),
        ("http", "http://1.1.1.1/", "outside the cluster"),
        ("http", "/", "too many redirects"),
    ],
)
async def test_jwks_download_rejects_unsafe_redirect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scheme: str, location: str, error: str
) -> None:
    authority, tls, issuer = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), RecordingApp()
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    issuer.response = HttpResponse(302, [(b"Location", location.encode())])

    async with running_server(issuer) as (server, port):
        if scheme == "https":
            port = await server.listen("127.0.0.1", 0, issuer, tls)
        keys = JwksKeySet(f"{scheme}://127.0.0.1:{port}/", float)
        await keys.refresh()
        assert error in keys.error


@pytest.mark.parametrize(
    ("claim", "value"),
    [
        ("realm", b'{"verified":false,"roles":["a","b"],"groups":[{"id":1}]}'),
        ("realm.verified", b"false"),
        ("realm.roles", b"a,b"),
        ("realm.groups", b'[{"id":1}]'),
        ("https://shop.example/user.plan", b"gold"),
        ("sub.missing", None),
        ("padded", b'" admin"'),
        ("lines", rb'["a\nb"]'),
    ],
)
def test_claims_are_forwarded_as_json_and_can_be_nested(tmp_path: Path, claim: str, value: bytes | None) -> None:
    write_keys(tmp_path / "jwks.json", k1=(key := ec.generate_private_key(ec.SECP256R1())))
    tokens = {"issuer": "https://login.example/", "jwks": "jwks.json", "audiences": ["*"], "claims": {claim: "X-Claim"}}
    guard = AccessGuardFactory.for_validation().create(to_section({"tokens": tokens}), tmp_path)
    assert guard is not None
    realm = {"verified": False, "roles": ["a", "b"], "groups": [{"id": 1}]}
    claims = {"https://shop.example/user": {"plan": "gold"}, "padded": " admin", "lines": ["a\nb"]}
    token = create_token(key, "k1", "ES256", realm=realm, **claims)
    headers = guard.admit([(b"Authorization", b"Bearer " + token)], "::1")
    assert isinstance(headers, list)
    assert get_header(headers, b"x-claim") == value


def test_claim_headers_are_stripped_on_unauthenticated_routes(tmp_path: Path) -> None:
    write_keys(tmp_path / "jwks.json", k1=ec.generate_private_key(ec.SECP256R1()))
    (tmp_path / "gateway.yaml").write_text("""
routes:
  - access: {tokens: {issuer: "https://login.example/", jwks: jwks.json, audiences: [shop], claims: {sub: X-User}}}
    rules:
      - backendRefs: [orders]
      - {matches: [{path: /open}], access: {inherit: false}, backendRefs: [orders]}
""")
    rules = compile_config(load_config(tmp_path / "gateway.yaml"), AccessGuardFactory(lambda: FakeTime.now))
    found = rules.rule_table.find(8080, "shop.example", RequestAttributes(b"GET", b"/open", b"", []))
    assert found is not None
    assert found.rule.access_guard is not None
    assert found.rule.access_guard.admit([(b"x-user", b"root"), (b"Accept", b"*/*")], "::1") == [(b"Accept", b"*/*")]


def test_x_forwarded_user_is_stripped_on_unauthenticated_routes(tmp_path: Path) -> None:
    """A trusted load balancer may forward whatever its clients send in this header."""
    (tmp_path / "clients").write_text("acme: k1\n")
    (tmp_path / "gateway.yaml").write_text("""
routes:
  - rules: [{matches: [{path: /open}], backendRefs: [orders]}]
  - {access: {clients: clients}, rules: [{backendRefs: [orders]}]}
""")
    rules = compile_config(load_config(tmp_path / "gateway.yaml"), AccessGuardFactory(lambda: FakeTime.now))
    found = rules.rule_table.find(8080, "shop.example", RequestAttributes(b"GET", b"/open", b"", []))
    assert found is not None
    assert found.rule.access_guard is not None
    assert found.rule.access_guard.admit([(b"X-Forwarded-User", b"acme"), (b"Accept", b"*/*")], "::1") == [
        (b"Accept", b"*/*")
    ]


async def test_remote_jwks_is_refreshed_every_five_minutes_or_sooner_on_unknown_key_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, file = ManualClock(), tmp_path / "jwks.json"
    old, new = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    write_keys(file, k1=old)
    monkeypatch.setattr("meshq.gateway.auth.jwt_auth._download", lambda _: asyncio.to_thread(file.read_bytes))
    guards = AccessGuardFactory(clock.monotonic)
    rules = {"issuer": "https://login.example/", "jwks": "https://login.example/keys", "audiences": ["*"]}
    access_guard = guards.create(to_section({"tokens": rules}), Path())

    async def statuses_after(seconds: float, *tokens: bytes) -> list[int]:
        assert access_guard is not None
        clock.advance(seconds)
        if access_guard.key_set is not None and access_guard.key_set.is_stale:
            await access_guard.key_set.refresh()
        return [get_status(access_guard.admit([(b"Authorization", b"Bearer " + each)], "::1")) for each in tokens]

    assert await statuses_after(
        0, create_token(old), create_token(old, iss=None), create_token(old, exp=time.time() - 60)
    ) == [200, 401, 401]
    write_keys(file, k1=old, k2=new)
    assert await statuses_after(4, create_token(new, "k2")) == [401]
    assert await statuses_after(1.1, create_token(new, "k2")) == [200]
    write_keys(file, k2=new)
    assert await statuses_after(299, create_token(old)) == [200]
    assert await statuses_after(1.1, create_token(old)) == [401]
    file.unlink()
    assert await statuses_after(301, create_token(new, "k2")) == [200], "a failed download keeps the keys"
    assert await statuses_after(0, create_token(new, "k3")) == [503], "the issuer may have published this key"


def test_async_result_owner_is_identified_by_token_subject_and_issuer(tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    write_keys(tmp_path / "jwks.json", k1=key)

    def owner(issuer: str, **claims: object) -> object:
        rate = {"requests": 9, "per": "1m", "claim": "tenant"}
        section = to_section({"tokens": {"issuer": issuer, "jwks": "jwks.json", "audiences": ["*"]}, "rate": rate})
        access_guard = AccessGuardFactory(lambda: FakeTime.now).create(section, tmp_path)
        assert access_guard is not None
        return access_guard.get_principal(
            [(b"Authorization", b"Bearer " + create_token(key, iss=issuer, tenant="t1", **claims))]
        )

    ann = owner("https://a.example/")
    assert isinstance(ann, str)
    assert ann == owner("https://a.example/", roles=["c"])
    assert ann not in (owner("https://a.example/", sub="bob"), owner("https://b.example/"))


def test_token_claim_with_a_line_break_cannot_add_a_header(tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    write_keys(tmp_path / "jwks.json", k1=key)
    rules = {"issuer": "https://login.example/", "jwks": "jwks.json", "audiences": ["*"], "claims": {"sub": "X-User"}}
    access_guard = AccessGuardFactory(lambda: FakeTime.now).create(to_section({"tokens": rules}), tmp_path)
    assert access_guard is not None
    bearer = (b"Authorization", b"Bearer " + create_token(key, sub="ann\r\nX-Admin: 1"))
    headers = access_guard.admit([(b"X-Forwarded-User", b"root"), bearer], "::1")
    assert headers == [bearer, (b"X-User", rb'"ann\r\nX-Admin: 1"')]
    assert get_status(access_guard.admit([(b"Authorization", b"Basic " + create_token(key))], "::1")) == 401
