"""`make release`: build the release artifacts in dist/.

Everything is built twice, and the two builds must be identical. Timestamps in files and archives are SOURCE_DATE_EPOCH,
which defaults to the time of the last commit.
"""

import gzip
import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from meshq import __version__
from scripts import ROOT
from scripts.release.images import MAX_SIDECAR_IMAGE_BYTES, get_architecture, has_engine, save_image

DIST = ROOT / "dist"
CHART = ROOT / "meshq" / "kube" / "chart"
IMAGE_LOCK_FILES = {"meshq-sidecar": "requirements.lock", "meshq": "meshq.lock"}
"""The lock file that lists the Python packages of each image."""
SBOM_TOOL_LOCK_FILE = "sbom.lock"
CHECKSUMS_FILE = "SHA256SUMS"


def release(dist: Path, *, images: bool) -> None:
    """Build the artifacts twice, and replace `dist` with the result.

    Raises:
        AssertionError: The two builds differ, or the sidecar image is too large.
    """
    epoch = int(os.environ["SOURCE_DATE_EPOCH"])
    with TemporaryDirectory(prefix="meshq-release-") as folder:
        environments = Path(folder, "environments")
        for lock in (SBOM_TOOL_LOCK_FILE, *IMAGE_LOCK_FILES.values()):
            _install(ROOT / "sidecar" / lock, environments / lock)
        first, second = Path(folder, "first"), Path(folder, "second")
        checksums = [_build_artifacts(output_dir, epoch, environments, images=images) for output_dir in (first, second)]
        assert checksums[0] == checksums[1], (
            f"the build is not reproducible; checksums:\n{checksums[0]}\n{checksums[1]}"
        )
        shutil.rmtree(dist, ignore_errors=True)
        shutil.move(first, dist)


def _install(lock: Path, environment: Path) -> None:
    _run(sys.executable, "-m", "venv", "--without-pip", environment)
    _run(
        sys.executable, "-m", "pip", "--python", environment, "install", "--no-compile", "--require-hashes", "-r", lock
    )


def _build_artifacts(folder: Path, epoch: int, environments: Path, *, images: bool) -> str:
    """Build all artifacts in `folder`, and return the content of the checksum file."""
    folder.mkdir()
    _run(sys.executable, "-m", "hatchling", "build", "-d", folder)
    _package_chart(folder / f"meshq-chart-{__version__}.tgz", epoch)
    for image, lock in IMAGE_LOCK_FILES.items():
        _write_sbom(folder / f"{image}-{__version__}.cdx.json", environments, lock)
    if images:
        _run("make", "image", f"BUILD=--no-cache {os.environ.get('BUILD', '')}")
        architecture = get_architecture(f"meshq:{__version__}")
        suffix = f"{__version__}-{architecture}.image.tar.gz"
        for image in IMAGE_LOCK_FILES:
            save_image(f"{image}:{__version__}", folder / f"{image}-{suffix}", epoch)
        size = (folder / f"meshq-sidecar-{suffix}").stat().st_size
        assert size < MAX_SIDECAR_IMAGE_BYTES, (
            f"the sidecar image is {size / 1e6:.0f} MB, over the limit of {MAX_SIDECAR_IMAGE_BYTES / 1e6:.0f} MB"
        )
    files = sorted(folder.iterdir())
    checksums = "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (folder / CHECKSUMS_FILE).write_text(checksums)
    return checksums


def _package_chart(file: Path, epoch: int) -> None:
    """Package the Helm chart like `helm package`, but reproducibly."""
    with (
        file.open("wb") as raw,
        gzip.GzipFile("", "wb", fileobj=raw, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as archive,
    ):
        for file_path in sorted(path for path in CHART.rglob("*") if path.is_file()):
            entry = tarfile.TarInfo(f"meshq/{file_path.relative_to(CHART)}")
            entry.size, entry.mtime = file_path.stat().st_size, epoch
            with file_path.open("rb") as content:
                archive.addfile(entry, content)


def _write_sbom(file: Path, environments: Path, lock: str) -> None:
    """Write a CycloneDX SBOM of the packages in an image, with versions and licences."""
    tool = environments / SBOM_TOOL_LOCK_FILE / "bin" / "cyclonedx-py"
    # The tool cannot resolve a dynamic version, so it reads a copy that states it.
    project = (ROOT / "pyproject.toml").read_text().replace('dynamic = ["version"]', f'version = "{__version__}"')
    (environments / "pyproject.toml").write_text(project)
    shutil.copy(ROOT / "LICENSE", environments)
    options = ("--pyproject", environments / "pyproject.toml", "--output-reproducible", "--short-PURLs")
    _run(tool, "environment", environments / lock, *options, "-o", file)


def _run(*command: str | Path) -> None:
    result = subprocess.run([str(arg) for arg in command], cwd=ROOT, check=False, capture_output=True, text=True)
    if result.returncode:
        sys.exit(
            f"{command[0]} exited with status {result.returncode}:\n{result.stdout[-2000:]}{result.stderr[-2000:]}"
        )


def main() -> None:
    if "SOURCE_DATE_EPOCH" not in os.environ:
        command = ["git", "log", "-1", "--format=%ct"]
        os.environ["SOURCE_DATE_EPOCH"] = subprocess.run(
            command, cwd=ROOT, check=True, capture_output=True, text=True
        ).stdout.strip()
    images = has_engine()
    release(DIST, images=images)
    for file in sorted(DIST.iterdir()):
        print(f"{file.stat().st_size / 1e6:8.3f} MB  {file.relative_to(ROOT)}")
    if not images:
        print("Docker is not available, so no images were built.")


if __name__ == "__main__":
    main()
