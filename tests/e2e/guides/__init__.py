"""The pages for users, followed on real engines."""
