"""``dog upgrade``: offline conversion of the files of old releases."""
