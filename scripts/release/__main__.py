"""`make release`: what users install, into dist/. All of it is made twice, and has to be the same bytes.

The time in files and archives is that of the last commit, or SOURCE_DATE_EPOCH.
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
from scripts.release.images import LARGEST, has_engine, save

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"
CHART = ROOT / "meshq" / "kube" / "chart"
LOCKS = {"meshq-sidecar": "requirements.lock", "meshq": "meshq.lock"}
"""What is in each image."""
SBOM_TOOL = "sbom.lock"
SUMS = "SHA256SUMS"


def release(dist: Path, *, images: bool) -> None:
    """Raises AssertionError if the second time makes something else, or if the image of the sidecar is too large."""
    epoch = int(os.environ["SOURCE_DATE_EPOCH"])
    with TemporaryDirectory(prefix="meshq-release-") as folder:
        environments = Path(folder, "environments")
        for lock in (SBOM_TOOL, *LOCKS.values()):
            _install(ROOT / "sidecar" / lock, environments / lock)
        first, second = Path(folder, "first"), Path(folder, "second")
        sums = [_make(each, epoch, environments, images=images) for each in (first, second)]
        assert sums[0] == sums[1], f"made twice, and these differ:\n{sums[0]}\n{sums[1]}"
        shutil.rmtree(dist, ignore_errors=True)
        shutil.move(first, dist)


def _install(lock: Path, environment: Path) -> None:
    _run(sys.executable, "-m", "venv", "--without-pip", environment)
    _run(
        sys.executable, "-m", "pip", "--python", environment, "install", "--no-compile", "--require-hashes", "-r", lock
    )


def _make(folder: Path, epoch: int, environments: Path, *, images: bool) -> str:
    """Returns the checksums."""
    folder.mkdir()
    _run(sys.executable, "-m", "hatchling", "build", "-d", folder)
    _package_chart(folder / f"meshq-chart-{__version__}.tgz", epoch)
    for image, lock in LOCKS.items():
        _write_sbom(folder / f"{image}-{__version__}.cdx.json", environments, lock)
    if images:
        _run("make", "image", "BUILD=--no-cache")
        for image in LOCKS:
            save(f"{image}:{__version__}", folder / f"{image}-{__version__}.image.tar.gz", epoch)
        size = (folder / f"meshq-sidecar-{__version__}.image.tar.gz").stat().st_size
        assert size < LARGEST, f"the image of the sidecar has {size / 1e6:.0f} MB, more than {LARGEST / 1e6:.0f}"
    files = sorted(folder.iterdir())
    sums = "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (folder / SUMS).write_text(sums)
    return sums


def _package_chart(file: Path, epoch: int) -> None:
    """As `helm package` does, but with the same bytes each time."""
    with (
        file.open("wb") as raw,
        gzip.GzipFile("", "wb", fileobj=raw, mtime=0) as packed,
        tarfile.open(fileobj=packed, mode="w") as archive,
    ):
        for each in sorted(path for path in CHART.rglob("*") if path.is_file()):
            entry = tarfile.TarInfo(f"meshq/{each.relative_to(CHART)}")
            entry.size, entry.mtime = each.stat().st_size, epoch
            with each.open("rb") as content:
                archive.addfile(entry, content)


def _write_sbom(file: Path, environments: Path, lock: str) -> None:
    """What is installed in an image, with versions and licences, in the format CycloneDX."""
    tool = environments / SBOM_TOOL / "bin" / "cyclonedx-py"
    options = ("--pyproject", ROOT / "pyproject.toml", "--output-reproducible", "--short-PURLs")
    _run(tool, "environment", environments / lock, *options, "-o", file)


def _run(*command: str | Path) -> None:
    done = subprocess.run([str(word) for word in command], cwd=ROOT, check=False, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command[0]} ended with {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")


def main() -> None:
    if "SOURCE_DATE_EPOCH" not in os.environ:
        asked = ["git", "log", "-1", "--format=%ct"]
        os.environ["SOURCE_DATE_EPOCH"] = subprocess.run(
            asked, cwd=ROOT, check=True, capture_output=True, text=True
        ).stdout.strip()
    images = has_engine()
    release(DIST, images=images)
    for file in sorted(DIST.iterdir()):
        print(f"{file.stat().st_size / 1e6:8.3f} MB  {file.relative_to(ROOT)}")
    if not images:
        print("No Docker engine answers, so there are no images.")


if __name__ == "__main__":
    main()
