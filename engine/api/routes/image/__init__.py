"""The routes of images and registries."""
