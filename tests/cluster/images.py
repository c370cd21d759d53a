"""Builds meshq's images, and makes them available to the cluster through LOAD_IMAGES or IMAGE_REPOSITORY."""

import functools
import os
import subprocess

from meshq import __version__
from scripts.gen_definitions import PINNED_IMAGES
from tests.cluster.commands import run, run_hook
from tests.support import ROOT

NAMES = ("meshq", "meshq-sidecar")
RABBITMQ, REDIS = PINNED_IMAGES["rabbitmq"], PINNED_IMAGES["redis"]


def get_repository() -> str:
    """Return the chart value `imageRepository`. Images that are loaded into the nodes need none."""
    return os.environ.get("IMAGE_REPOSITORY", "").rstrip("/")


def get_reference(name: str, tag: str = __version__) -> str:
    return f"{get_repository()}/{name}:{tag}".removeprefix("/")


@functools.cache
def build() -> str:
    """Build the images, and return their IDs."""
    subprocess.run(["make", "-C", ROOT, "image"], check=True)
    return run("docker", "image", "inspect", "--format={{.Id}}", *(f"{name}:{__version__}" for name in NAMES))


@functools.cache
def publish(tag: str = __version__) -> None:
    build()
    references = [get_reference(name, tag) for name in NAMES]
    for name, reference in zip(NAMES, references, strict=True):
        run("docker", "tag", f"{name}:{__version__}", reference)
    if os.environ.get("LOAD_IMAGES"):
        run_hook("LOAD_IMAGES", *references)
    else:
        for reference in references:
            run("docker", "push", reference)
