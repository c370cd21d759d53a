"""`python -m scripts.gen_definitions`: generate broker-config/definitions.json from the shared topology.

The file targets the mesh `default`, which is the virtual host of that name. For another mesh, import it with the
management API's `POST /api/definitions/<virtual host>`, which ignores the virtual host names in the file.
"""

import json
from pathlib import Path

from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology

BROKER_CONFIG = Path(__file__).parents[1] / "broker-config"
DEFINITIONS_FILE = BROKER_CONFIG / "definitions.json"
VHOST = "default"


def render_definitions() -> str:
    """Return the file's content, with one definition per line for readable diffs."""
    sections = []
    for name, items in topology_definitions(shared_topology(), VHOST).items():
        lines = ",\n".join(f"    {json.dumps(item)}" for item in items)
        sections.append(f'  "{name}": [\n{lines}\n  ]')
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    DEFINITIONS_FILE.write_text(render_definitions())
