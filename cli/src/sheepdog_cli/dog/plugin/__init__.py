"""``dog plugin``: installed plugins, and projects for new ones."""

# Each command, in the order of the help, and the module that declares it.
MODULES = {
    "list": "listing",
    "file": "file",
    "new": "new",
    "forget": "forget",
}
