"""The client library: connections to a sheep, volumes, and the blocking management API."""

from sheepdog._moved import keep_old_paths

keep_old_paths(
    __name__,
    {
        "mapping": ":sheepdog_map",
        "mapping.host": ":sheepdog_map.host",
        "mapping.kernel": ":sheepdog_map.kernel",
        "mapping.launchers": ":sheepdog_map.launchers",
        "mapping.mapper": ":sheepdog_map.mapper",
        "mapping.messages": ":sheepdog_map.messages",
        "mapping.netlink": ":sheepdog_map.netlink",
        "mapping.process": ":sheepdog_map.process",
        "mapping.records": ":sheepdog_map.records",
        "mapping.source": ":sheepdog_map.source",
        "mapping.usage": ":sheepdog_map.usage",
        "mirror_copies": ":sheepdog_mirror.promotion",
        "mirror_notes": ":sheepdog_mirror.notes",
        "mirror_transfer": ":sheepdog_mirror.transfer",
        "mirrors": ":sheepdog_mirror.mirrors",
    },
)
