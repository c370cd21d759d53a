import sys
from pathlib import Path

if (pytest := sys.modules.get("pytest")) is not None:  # not in the programs that tests start
    # So that a failed assert in a helper shows its values too.
    pytest.register_assert_rewrite(
        *(f"{__name__}.{found.stem}" for found in Path(__file__).parent.iterdir() if found.is_dir())
    )
