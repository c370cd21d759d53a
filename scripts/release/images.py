"""Saves a Docker image as a reproducible archive, for `docker load -i meshq-0.1.0-amd64.image.tar.gz`.

`docker build` writes the build time into files, layers and the image configuration. This module clamps every timestamp
to the release time. Layers without a later timestamp, in particular those of the base image, are copied unchanged.
"""

import gzip
import hashlib
import io
import json
import subprocess
import tarfile
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any, cast

BUILD_SPECIFIC_KEYS = ("id", "parent", "container", "container_config", "docker_version")
"""Build-specific keys that older Docker engines add to the image configuration."""
PAX_TIME_HEADERS = ("mtime", "atime", "ctime")
MAX_SIDECAR_IMAGE_BYTES = 120_000_000
"""Size limit of the compressed sidecar image, including its base. Every node pulls it before its first pod starts."""


def has_engine() -> bool:
    try:
        return subprocess.run(["docker", "info"], check=False, capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def get_architecture(tag: str) -> str:
    """Return an image's architecture as Docker names it, such as `amd64` or `arm64`."""
    command = ["docker", "image", "inspect", "--format={{.Architecture}}", tag]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def save_image(tag: str, file: Path, epoch: int) -> None:
    with TemporaryDirectory(prefix="meshq-image-") as folder:
        subprocess.run(["docker", "save", "-o", f"{folder}/saved.tar", tag], check=True)
        with (
            tarfile.open(f"{folder}/saved.tar") as saved,
            file.open("wb") as raw,
            gzip.GzipFile("", "wb", 6, raw, 0) as compressed,
            tarfile.open(fileobj=compressed, mode="w") as output,
        ):
            _write_reproducible_image(saved, output, tag, epoch)


def _write_reproducible_image(saved: tarfile.TarFile, output: tarfile.TarFile, tag: str, epoch: int) -> None:
    (manifest,) = json.load(_open_member(saved, "manifest.json"))
    config: dict[str, Any] = json.load(_open_member(saved, manifest["Config"]))
    digests = []
    for name in manifest["Layers"]:
        with TemporaryFile() as layer:
            _copy_layer(_open_member(saved, name), layer, epoch)
            digests.append(hashlib.file_digest(layer, "sha256").hexdigest())
            _add_member(output, f"{digests[-1]}.tar", layer)
    latest = datetime.fromtimestamp(epoch, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    for entry in (config, *config["history"]):
        entry["created"] = min(entry.get("created", latest), latest)
    for name in BUILD_SPECIFIC_KEYS:
        config.pop(name, None)
    config["config"].pop("Image", None)  # ID of the previous build step's image, which changes with each build
    config["rootfs"]["diff_ids"] = [f"sha256:{digest}" for digest in digests]
    text = json.dumps(config, sort_keys=True).encode()
    name = f"{hashlib.sha256(text).hexdigest()}.json"
    _add_member(output, name, io.BytesIO(text))
    layers = [f"{digest}.tar" for digest in digests]
    _add_member(
        output,
        "manifest.json",
        io.BytesIO(json.dumps([{"Config": name, "RepoTags": [tag], "Layers": layers}]).encode()),
    )


def _open_member(archive: tarfile.TarFile, name: str) -> IO[bytes]:
    """Open an archive member, decompressing it if needed: some engines gzip the layers."""
    member = archive.extractfile(name)
    assert member is not None, name
    is_gzipped = member.read(2) == b"\x1f\x8b"
    member.seek(0)
    return cast(IO[bytes], gzip.GzipFile(fileobj=member)) if is_gzipped else member


def _add_member(archive: tarfile.TarFile, name: str, content: IO[bytes]) -> None:
    entry = tarfile.TarInfo(name)
    entry.size = content.seek(0, io.SEEK_END)
    content.seek(0)
    archive.addfile(entry, content)


def _copy_layer(layer: IO[bytes], destination: IO[bytes], epoch: int) -> None:
    with tarfile.open(fileobj=layer) as old:
        if all(entry.mtime <= epoch for entry in old):
            layer.seek(0)
            while chunk := layer.read(2**20):
                destination.write(chunk)
            destination.seek(0)
            return
        with tarfile.open(fileobj=destination, mode="w", format=tarfile.PAX_FORMAT) as new:
            for entry in old:
                entry.mtime = min(int(entry.mtime), epoch)
                for name in PAX_TIME_HEADERS:
                    entry.pax_headers.pop(name, None)
                new.addfile(entry, old.extractfile(entry) if entry.isreg() else None)
    destination.seek(0)
