"""Operations on images: pull, push, load, save, commit and removal."""
