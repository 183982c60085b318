"""What has changed, by object and by block, and which versions this node has."""
