"""A Vpc's storage key survives a restore, never changes, and goes to no other Vpc."""

import json

import pytest

from juneau.control.api.conversion.storage_keys import RECORD, annotation_of
from juneau.control.api.conversion.vpcs_and_services import vpc_of
from juneau.control.api.manifest.exported_object_cleanup import as_written
from juneau.control.api.resources import ObjectMeta, Vpc
from tests.control import admission_kit as kit
from tests.manifests.manifest_text import vpc

embedded = pytest.mark.parametrize("cluster", ["embedded"], indirect=True)


def key_of(cluster, name):
    """Return the key that services see."""
    return vpc_of(cluster.get(Vpc, name)).storage_key


def uid_of(cluster, name):
    return cluster.get(Vpc, name).metadata.uid


def backup_with_key(name, key):
    stored = Vpc(metadata=ObjectMeta(name=name, uid=key))
    return Vpc(metadata=ObjectMeta(name=name, annotations=annotation_of(stored)))


def text_of(resource):
    return json.dumps(resource.to_json()) + "\n"


async def test_the_first_uid_stays_the_key_over_restores_and_edits(cluster):
    await cluster.apply(vpc("red"))
    first_uid = uid_of(cluster, "red")
    assert key_of(cluster, "red") == first_uid

    for _ in range(2):
        backup = as_written(cluster.get(Vpc, "red"))
        await cluster.delete(Vpc, "red")
        await cluster.apply(backup)
        assert uid_of(cluster, "red") != first_uid
        assert key_of(cluster, "red") == first_uid

    for annotations in ({}, {RECORD: "x"}, backup_with_key("red", "another").metadata.annotations):
        edited = cluster.get(Vpc, "red").with_metadata(annotations=annotations)
        stored = await cluster.store.update(edited)
        assert vpc_of(stored).storage_key == first_uid
        await cluster.settled()


@embedded
async def test_a_renamed_export_and_a_vpc_from_its_manifest_get_new_keys(cluster):
    await cluster.apply(vpc("crimson"))
    export = text_of(as_written(cluster.get(Vpc, "crimson")))
    await cluster.delete(Vpc, "crimson")

    copy = Vpc.model_validate_json(export.replace("crimson", "blue"))
    await cluster.apply(copy, vpc("crimson"))
    for name in ("crimson", "blue"):
        assert key_of(cluster, name) == uid_of(cluster, name)
        assert cluster.get(Vpc, name).metadata.annotations[RECORD].startswith(uid_of(cluster, name))


@embedded
@pytest.mark.parametrize("key", ["a/b", "a' or '", "a" * 65, ""])
async def test_a_key_is_safe_in_a_file_name(cluster, key):
    await cluster.apply(backup_with_key("red", key))
    assert key_of(cluster, "red") == uid_of(cluster, "red")


@pytest.mark.parametrize(
    "holder", [Vpc(metadata=ObjectMeta(name="red", uid="first")), backup_with_key("red", "first")]
)
def test_the_key_of_another_vpc_is_refused(holder):
    objects = kit.existing(text_of(holder))
    assert "Vpc red has this storage key" in kit.refusal(objects, text_of(backup_with_key("blue", "first")))


def test_a_backup_that_is_applied_over_a_newer_vpc_gets_a_warning():
    objects = kit.existing(text_of(Vpc(metadata=ObjectMeta(name="red", uid="second"))))
    [warning] = kit.warnings(objects, text_of(backup_with_key("red", "first")))
    assert "its storage key stays second" in warning
    assert kit.warnings(objects, text_of(backup_with_key("red", "second"))) == []


def test_the_record_keeps_its_format_because_backups_have_it():
    assert backup_with_key("red", "first").metadata.annotations == {
        "storage.juneau.loutres.me/key": "first.ff6d0124e287cd75"
    }
