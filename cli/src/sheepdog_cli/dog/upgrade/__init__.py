"""``dog upgrade``: offline conversion of the files of old releases."""

# Each command, in the order of the help, and the module that declares it.
MODULES = {
    "inode-convert": "files",
    "epoch-convert": "files",
    "config-convert": "files",
    "object-location": "files",
    "store-convert": "store",
}
