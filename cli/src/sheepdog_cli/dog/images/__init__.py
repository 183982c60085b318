"""Images of disks: files, streams and downloads in the formats that people have."""
