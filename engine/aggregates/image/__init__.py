"""The aggregates of images: an image, a transfer, and the content store."""
