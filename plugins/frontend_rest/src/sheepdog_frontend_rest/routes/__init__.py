"""The routes, by subject. Each one only translates a request into a call of the management API."""
