"""The client library: connections to a sheep, volumes, and the blocking management API."""
