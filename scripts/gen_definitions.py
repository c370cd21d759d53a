"""broker-config/definitions.json, made from what meshq/core/protocol/declarations.py says: `python -m scripts.gen_definitions`.

The file is for the mesh `default`, which is a virtual host of that name. For another mesh import it into another one, with
`POST /api/definitions/<virtual host>` of the management API; that takes no notice of the names in the file.
"""

import json
from pathlib import Path

from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology

BROKER_CONFIG = Path(__file__).parents[1] / "broker-config"
DEFINITIONS_FILE = BROKER_CONFIG / "definitions.json"
VHOST = "default"


def render_definitions() -> str:
    """What the file holds, a line for each thing, so that a change reads as one in a diff."""
    sections = []
    for name, items in topology_definitions(shared_topology(), VHOST).items():
        lines = ",\n".join(f"    {json.dumps(item)}" for item in items)
        sections.append(f'  "{name}": [\n{lines}\n  ]')
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    DEFINITIONS_FILE.write_text(render_definitions())
