"""The differential test of transparent capture: `make test-all SUITE=capture`. cluster.py describes the method."""

import pytest

pytest.register_assert_rewrite("tests.capture.cluster")
