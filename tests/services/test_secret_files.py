"""A key that a client has chosen names no file outside the package's Secret."""

import pytest

from juneau.services import LoadError, load_service, secret_files


@pytest.mark.parametrize("key", ["../other", "{parent}/other", "..", ".", "", "key\0"])
def test_only_the_keys_of_the_secret_can_be_read(tmp_path, key):
    secret = tmp_path / "secret"
    secret.mkdir()
    (secret / "key").write_bytes(b"own")
    (tmp_path / "other").write_bytes(b"of another package")
    assert secret_files.read("key", secret) == b"own"
    with pytest.raises(KeyError, match="no Secret with this key"):
        secret_files.read(key.format(parent=tmp_path), secret)


def test_reading_the_secret_at_import_gets_a_hint(tmp_path):
    (tmp_path / "reads_key.py").write_text("KEY = open('/run/secrets/juneau/missing').read()")
    with pytest.raises(LoadError, match="only a running worker has the Secret"):
        load_service(f"{tmp_path}/reads_key.py:app")


def test_the_digest_follows_the_values_behind_the_kubelets_links(tmp_path):
    (tmp_path / "key").symlink_to("..data/key")
    digests = []
    for number, value in enumerate(["old", "old", "new"]):
        (tmp_path / f"..{number}").mkdir()
        (tmp_path / f"..{number}/key").write_text(value)
        (tmp_path / "..data").unlink(missing_ok=True)
        (tmp_path / "..data").symlink_to(f"..{number}")
        digests.append(secret_files.digest(tmp_path))
    assert digests[0] == digests[1] != digests[2]


async def test_a_secret_is_deleted_only_if_it_has_had_keys(tmp_path):
    directory = tmp_path / "secret"
    directory.mkdir()
    key = directory / "key"
    watch = secret_files.SecretWatch(directory)

    async def is_deleted():
        await watch.read_digest()
        return watch.is_deleted

    assert not await is_deleted()
    key.touch()
    assert not await is_deleted()
    key.unlink()
    assert await is_deleted()
    key.touch()
    assert not await is_deleted()
    directory.rename(tmp_path / "elsewhere")
    assert await is_deleted()
