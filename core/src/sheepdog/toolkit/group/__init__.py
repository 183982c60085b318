"""What cluster drivers share: membership on an ordered log, and the session around it."""
