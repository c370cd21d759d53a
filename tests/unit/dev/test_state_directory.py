"""`.meshq/`: bodies of messages and a secret lie there."""

from pathlib import Path

from meshq.dev.state import FOLDER, Folder


def test_it_is_for_its_owner_alone_and_not_for_git(tmp_path: Path) -> None:
    (tmp_path / FOLDER).mkdir(mode=0o755)  # by an earlier version
    folder = Folder(tmp_path)
    folder.release()
    assert folder.path.stat().st_mode & 0o777 == 0o700
    assert (folder.path / ".gitignore").read_text() == "*\n"
