"""Management commands about whole hosts. ``commands.HostCommands`` puts them together."""
