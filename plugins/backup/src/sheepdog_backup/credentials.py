"""Finds the S3 region, endpoint and keys where other S3 tools look for them.

The environment comes first, and then the profile in the files ``credentials`` and ``config`` of ``~/.aws``. If neither
has keys or names a credential provider, the cloud's metadata service is not queried, because a host outside the cloud
would wait for its answer.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from sheepdog.api import ConfigError

if TYPE_CHECKING:
    from obstore.store import S3Config

REGION = "us-east-1"
_PROVIDERS = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)


def s3_settings(endpoint: str | None = None, environment: Mapping[str, str] = os.environ) -> S3Config:
    """The S3 settings for ``obstore``.

    :param endpoint: overrides the environment and the files.
    :raises ConfigError: there are no keys; the message says where to put them.
    """
    profile = environment.get("AWS_PROFILE") or "default"
    home = Path(environment.get("HOME") or "~").expanduser() / ".aws"
    secret_file = Path(environment.get("AWS_SHARED_CREDENTIALS_FILE") or home / "credentials")
    said = {
        **_section(Path(environment.get("AWS_CONFIG_FILE") or home / "config"), f"profile {profile}", profile),
        **_section(secret_file, profile),
    }

    def first(*names: str, setting: str) -> str | None:
        return next((environment[name] for name in names if environment.get(name)), None) or said.get(setting)

    found: S3Config = {"region": first("AWS_REGION", "AWS_DEFAULT_REGION", setting="region") or REGION}
    endpoint = endpoint or first("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", setting="endpoint_url")
    if endpoint:
        found["endpoint"] = found["aws_endpoint_url_s3"] = endpoint.rstrip("/")
    if environment.get("AWS_ACCESS_KEY_ID") and environment.get("AWS_SECRET_ACCESS_KEY"):
        said = {name.lower(): environment[name] for name in _KEYS if environment.get(name)}
    if said.get("aws_access_key_id") and said.get("aws_secret_access_key"):
        found["access_key_id"] = said["aws_access_key_id"]
        found["secret_access_key"] = said["aws_secret_access_key"]
        if said.get("aws_session_token"):
            found["session_token"] = said["aws_session_token"]
    elif not any(environment.get(name) for name in _PROVIDERS):
        raise ConfigError(
            f"no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add them under [{profile}] in "
            f"{secret_file}"
        )
    return found


_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")


def _section(path: Path, *names: str) -> dict[str, str]:
    """The settings of the first of these sections that the file has; empty if it has none.

    :raises ConfigError: the file is malformed.
    """
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    try:
        parser.read_string(path.read_text(encoding="utf-8"))
    except OSError:
        return {}
    except (configparser.Error, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot parse {path}: {error}") from None
    return next((dict(parser[name]) for name in names if parser.has_section(name)), {})
