"""Tests of single parts of the engine, in the folders of engine/."""
