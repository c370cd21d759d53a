"""New connections use the rotated password when the settings file changes."""

from pathlib import Path

from meshq.settings.loader import make_password_reader


def test_password_reader_returns_latest_valid_password_from_file(tmp_path: Path) -> None:
    file = tmp_path / "sidecar.yaml"
    file.write_text("brokerUrl: amqp://orders:a%2Fb@rabbit-0,rabbit-1/shop\n")
    password = make_password_reader({"MESHQ_CONFIG": str(file)}, "MESHQ_BROKER_URL", "brokerUrl")
    assert password is not None
    assert password() == "a/b"
    file.write_text("brokerUrl: amqp://orders:new@rabbit-0,rabbit-1/shop\n")
    assert password() == "new"
    for broken in ("brokerUrl: [", "", "brokerUrl: amqp://[orders:x@y"):
        file.write_text(broken)
        assert password() == "new"
    file.unlink()
    assert password() == "new"


def test_password_is_not_reloaded_without_a_settings_file_or_if_the_url_is_in_the_environment(tmp_path: Path) -> None:
    environment = {"MESHQ_CONFIG": str(tmp_path / "sidecar.yaml"), "MESHQ_BROKER_URL": "amqp://orders:a@rabbit"}
    assert make_password_reader(environment, "MESHQ_BROKER_URL", "brokerUrl") is None
    assert make_password_reader({}, "MESHQ_BROKER_URL", "brokerUrl") is None


def test_url_without_a_password_is_used_without_authentication(tmp_path: Path) -> None:
    file = tmp_path / "sidecar.yaml"
    file.write_text("registryUrl: redis://redis:6379\n")
    assert make_password_reader({"MESHQ_CONFIG": str(file)}, "MESHQ_REGISTRY_URL", "registryUrl") is None
