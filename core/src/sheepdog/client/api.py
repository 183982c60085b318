"""The records and helpers of core that a plugin needs when it is built on the client library.

Such a plugin may import ``sheepdog.client`` and ``sheepdog.errors`` beside ``sheepdog.api``. The names here follow the
version of the plugin API.
"""

from sheepdog.model.backup import difference
from sheepdog.model.inert import inert
from sheepdog.model.inode import InodeHeader
from sheepdog.model.protection import LastGood, format_age
from sheepdog.model.settings import CACHE, DETAILS, IDENTITY, INCOMPLETE, LABELS, LIMIT, MIRRORED, Change
from sheepdog.toolkit.net.socket_paths import within_reach
from sheepdog.toolkit.textfiles import decode_text, write_text
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire.results import Result

__all__ = [
    "CACHE",
    "DETAILS",
    "IDENTITY",
    "INCOMPLETE",
    "LABELS",
    "LIMIT",
    "MIRRORED",
    "Change",
    "InodeHeader",
    "LastGood",
    "Result",
    "decode_name",
    "decode_text",
    "difference",
    "encode_name",
    "format_age",
    "inert",
    "within_reach",
    "write_text",
]
