"""The built-in commands that no plugin can replace. Do not add to these lists.

They are the commands that existed when plugins could first take their place. A command that a later release builds in
may have the name of a plugin's command that a site already uses, so the plugin wins.
"""

SUBJECTS = ("vdi", "node", "cluster", "vm", "token", "trace", "nfs", "upgrade", "benchmark", "plugin", "help")
"""The first words of such commands."""

_WORDS = {
    "vdi": "check create import export snapshot clone rename delete trash rollback list info schedule limit cache "
    "label attach detach unrestrict attachments tree graph object track setattr getattr resize read write backup diff "
    "restore alter-copy move flatten lock key",
    "node": "kill list info states maintenance drain remove recovery md scrub stat log vnodes format",
    "cluster": "info format shutdown snapshot recover reweight check alter-copy health census report df balance "
    "schedule settings jobs driver certificate revoke rotate local-access versions finish-upgrade thin add-voter "
    "replace-voter restore-quorum degraded-writes sick-hosts",
    "vm": "list",
    "token": "create list revoke",
    "trace": "enable disable status graph",
    "nfs": "create delete",
    "store": "check list export",
    "upgrade": "inode-convert epoch-convert config-convert object-location store-convert",
    "benchmark": "io",
    "plugin": "list file new forget",
}


def is_reserved(subject: str, word: str) -> bool:
    """Whether a plugin called ``SUBJECT.WORD`` must not replace that command."""
    return word in _WORDS.get(subject, "").split()
