"""Derive the object store location from the settings, without contacting the store."""

import os

from sprawl.cloud.store.credential_settings import AuthOptions
from sprawl.cloud.store.location import StoreLocation, check_bucket_name, parse_location
from sprawl.errors import SettingsError
from sprawl.settings import Settings
from sprawl.settings.table import TABLE


def object_store(settings: Settings) -> StoreLocation:
    """Return the cloud tier's location. Raise SettingsError if the settings are invalid."""
    if not settings.has_disk:
        raise SettingsError(
            "the cloud tier requires the disk tier, which is off: turn the disk tier on "
            "or the cloud tier off",
            location=settings.origin("cloud_enabled").where,
        )
    return parse_location(
        settings.s3_endpoint,
        bucket=settings.s3_bucket,
        region=settings.s3_region if settings.is_given("s3_region") else "",
        access_key=settings.s3_access_key,
        secret_key=settings.s3_secret_key,
        proxy=settings.s3_proxy,
        auth=AuthOptions(
            mode=settings.s3_credentials,
            endpoint=settings.s3_credentials_endpoint,
            session_token=settings.s3_session_token,
            environment=os.environ,
        ),
    )


def object_store_warnings(settings: Settings) -> list[str]:
    """Describe object store settings that are invalid or have no effect, for ``-printConfig``."""
    warnings = []
    try:
        check_bucket_name(settings.s3_bucket)
        if settings.has_cloud:
            object_store(settings)
    except SettingsError as error:
        warnings.append(error.detail)
    if not settings.has_cloud:
        warnings += (
            f"{settings.origin(name).where} has no effect: the cloud tier is off"
            for name in ("s3_bucket", "s3_endpoint")
            if getattr(settings, name) != TABLE[name].default
        )
    return warnings
