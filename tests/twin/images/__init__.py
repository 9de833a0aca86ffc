"""Names, indexes and platforms of images, beside dockerd's containerd store and across an upgrade."""
