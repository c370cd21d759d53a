"""Permissions of `.meshq/`, which contains message bodies and a secret."""

from pathlib import Path

from meshq.dev.state import STATE_DIR_NAME, StateDirectory


def test_state_directory_is_owner_only_and_git_ignored(tmp_path: Path) -> None:
    (tmp_path / STATE_DIR_NAME).mkdir(mode=0o755)  # as created by the user
    folder = StateDirectory(tmp_path)
    folder.release()
    assert folder.path.stat().st_mode & 0o777 == 0o700
    assert (folder.path / ".gitignore").read_text() == "*\n"
