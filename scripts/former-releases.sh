#!/bin/sh
# Unpacks earlier releases from the git history for the trials, each with its own locked libraries in its .venv.
# The arguments are `former`, for the last release in build/former, and `older`, for the one before it in build/older.
set -eu
cd "$(dirname "$0")/.."
for name in "$@"; do
    case $name in
    former) commit=c53cc1e69 python= ;; # 0.8.0. Its Makefile takes Python 3.14, or else the distribution's.
    older) commit=7943e1fae python=/usr/bin/python3 ;; # 0.7.0, which does not run on portable builds of Python.
    *) echo "usage: $0 [former] [older]" >&2; exit 2 ;;
    esac
    tree=build/$name
    if ! grep -qsx $commit "$tree/.commit"; then
        rm -rf "$tree"
        mkdir -p "$tree"
        git archive $commit | tar -x -C "$tree"
        echo $commit >"$tree/.commit"
    fi
    env -u PYTHON make --no-print-directory -C "$tree" setup ${python:+PYTHON=$python}
done
