"""The content store: blobs, unpacked layers and image archives."""
