"""``dog backup``: incremental backups in a repository."""
