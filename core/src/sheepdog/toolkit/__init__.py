"""Building blocks for plugins: the file store, connections, certificates, the group log and session, stripes.

Plugins get them from ``sheepdog.api``, never from here. Uses ``contracts``, ``model`` and ``errors``.
"""

from sheepdog._moved import keep_old_paths

keep_old_paths(
    __name__,
    {
        "authority": "pki.authority",
        "credentials": "pki.credentials",
        "file_ranges": "net.file_ranges",
        "filestore_digest": "filestore.digest",
        "filestore_disk": "filestore.disk",
        "filestore_incoming": "filestore.incoming",
        "filestore_io": "filestore.io",
        "filestore_names": "filestore.names",
        "filestore_open": "filestore.open_files",
        "filestore_spares": "filestore.spares",
        "filestore_stale": "filestore.stale",
        "filestore_written": "filestore.written",
        "grouplog": "group.log",
        "groupsession": "group.session",
        "splicing": "net.splicing",
        "streams": "net.streams",
        "tcp": "net.tcp",
        "tls": "net.tls",
    },
)
