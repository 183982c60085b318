"""``dog node``: single sheep and their disks."""

# Each command, in the order of the help, and the module that declares it.
MODULES = {
    "kill": "kill",
    "list": "listing",
    "info": "info",
    "states": "hosts",
    "maintenance": "hosts",
    "drain": "hosts",
    "remove": "hosts",
    "recovery": "recovery",
    "md": "disks",
    "scrub": "scrub",
    "stat": "stat",
    "log": "log",
    "vnodes": "vnodes",
    "format": "store_format",
}
