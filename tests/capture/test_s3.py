"""rclone, curl and SeaweedFS. An S3 server rejects a request if any signed part of it has changed."""

import random

import pytest

from tests.capture.cluster import Cluster, Pod, Service
from tests.capture.network import TIMEOUT_SECONDS
from tests.support.servers.processes import wait_for
from tests.support.servers.seaweedfs import BUCKET, CREDENTIALS, prepare_command

pytestmark = pytest.mark.long

PORTS = {"http": 8333, "https": 8334}
MIB = 2**20
SIGNING_OPTIONS = (
    *("--aws-sigv4", "aws:amz:us-east-1:s3"),
    *("--user", ":".join(CREDENTIALS.values())),
    *("--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"),
)
"""With these, curl signs every header that is given on its command line."""


def start_seaweedfs(pod: Pod) -> None:
    tls_options = (f"-s3.port.https={PORTS['https']}", "-s3.cert.file=tls.crt", "-s3.key.file=tls.key")
    pod.start(*prepare_command(pod.folder), f"-s3.ip.bind={pod.ip}", *tls_options, log="seaweedfs.log")
    pod.wait_for_port(PORTS["http"])
    assert pod.curl(f"http://{pod.ip}:{PORTS['http']}/{BUCKET}", *SIGNING_OPTIONS, "--request", "PUT").status == 200
    # SeaweedFS opens its port before it can assign a volume, and fails uploads until then.
    (pod.folder / "first").write_bytes(bytes(MIB))
    upload = (f"http://{pod.ip}:{PORTS['http']}/{BUCKET}/first", *SIGNING_OPTIONS, "--upload-file", "first")
    wait_for(lambda: pod.curl(*upload).status == 200, TIMEOUT_SECONDS, "SeaweedFS to store an object")


@pytest.fixture(scope="module")
def store(cluster: Cluster) -> Service:
    return cluster.deploy("store", {"http": PORTS["http"], "http-secure": PORTS["https"]}, start_seaweedfs)


@pytest.fixture
def endpoint(store: Service, scheme: str) -> str:
    return f"{scheme}://{store.ip}:{PORTS[scheme]}"


@pytest.mark.needs_program("rclone")
@pytest.mark.parametrize("cutoff", ["1G", "5M"], ids=["single-part", "multipart"])
def test_large_object_is_stored_listed_and_read(store: Service, scheme: str, endpoint: str, cutoff: str) -> None:
    content = random.randbytes(32 * MIB)
    name = "résumé 1+1=2.bin"
    rclone = (
        *("rclone", "--config=", "--ca-cert=ca.crt", "--retries=1", "--low-level-retries=1", "--ignore-times"),
        *("--s3-provider=SeaweedFS", "--s3-env-auth", f"--s3-endpoint={endpoint}", f"--s3-upload-cutoff={cutoff}"),
    )

    def upload_and_download(pod: Pod) -> object:
        prefix = f":s3:{BUCKET}/{pod.name}-{scheme}-{cutoff}"
        (pod.folder / "upload").write_bytes(content)
        pod.run(*rclone, "copyto", "upload", f"{prefix}/{name}", env=CREDENTIALS)
        pod.run(*rclone, "copyto", f"{prefix}/{name}", "download", env=CREDENTIALS)
        listing = pod.run(*rclone, "lsf", prefix, env=CREDENTIALS)
        return listing.strip(), (pod.folder / "download").read_bytes() == content

    assert store.compare(upload_and_download, uses_mesh=scheme == "http") == (name, True)


@pytest.mark.parametrize("size", [100, 6 * MIB], ids=["buffered", "streamed"])
@pytest.mark.parametrize("header", ["Expect: 100-continue", "Content-Length: {size}"])
def test_signature_may_cover_a_framing_header(
    store: Service, endpoint: str, scheme: str, header: str, size: int
) -> None:
    def upload(pod: Pod) -> tuple[int, object]:
        (pod.folder / "upload").write_bytes(bytes(size))
        options = ("--http1.1", "--header", header.format(size=size), "--upload-file", "upload")
        response = pod.curl(f"{endpoint}/{BUCKET}/signed", *SIGNING_OPTIONS, *options)
        return response.status, response.headers.get("etag")

    assert store.compare(upload, uses_mesh=scheme == "http")[0] == 200


def test_large_anonymous_upload_is_rejected(store: Service, scheme: str, endpoint: str) -> None:
    def upload(pod: Pod) -> int:
        (pod.folder / "upload").write_bytes(bytes(16 * MIB))
        options = ("--http1.1", "--expect100-timeout", "60", "--upload-file", "upload")
        return pod.curl(f"{endpoint}/{BUCKET}/anonymous", *options).status

    assert store.compare(upload, uses_mesh=scheme == "http") == 403
