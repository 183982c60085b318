"""``dog plugin``: installed plugins, and projects for new ones."""
