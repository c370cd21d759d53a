"""The cluster that the tests of one file share."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.capture.cluster import Cluster
from tests.capture.ebpf_node import EbpfNode
from tests.capture.network import IPV4, Addresses, Node
from tests.e2e.sidecar.namespaces import in_namespaces
from tests.support.servers import find
from tests.support.servers.requirements import require_program, require_root


@pytest.fixture(scope="module", params=[Node, EbpfNode], ids=["kube-proxy", "ebpf"])
def node_class(request: pytest.FixtureRequest) -> type[Node]:
    return request.param


@pytest.fixture(scope="module")
def addresses() -> Addresses:
    return IPV4


@pytest.fixture(scope="module")
def node(node_class: type[Node], addresses: Addresses, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    require_root()
    for program in ("curl", "nft", "nsenter", "setpriv"):
        require_program(program)
    in_namespaces("true")  # skips the test in a container that forbids namespaces
    with node_class(tmp_path_factory.mktemp("capture") / "node", addresses) as node:
        yield node


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, node: Node) -> Iterator[Cluster]:
    rabbitmq = request.getfixturevalue("rabbitmq")
    with ExitStack() as stack:
        redis = stack.enter_context(find.dedicated_redis())
        vhost = rabbitmq.new_vhost()
        stack.callback(rabbitmq.delete_vhost, vhost)
        yield Cluster(stack, node, rabbitmq.url(vhost), redis.new_database())


@pytest.fixture(params=["http", "https"])
def scheme(request: pytest.FixtureRequest) -> str:
    """The servers name their TLS ports `http` or `http-*` too, so that the connections are captured and relayed."""
    return request.param
