#!/bin/sh
# Install the newest dependencies in an empty environment and write their versions to $1.
set -eu
cd "$(dirname "$0")/.."
. scripts/python.sh

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
"$PYTHON" -m venv "$scratch/venv"
pip="$scratch/venv/bin/python -m pip --disable-pip-version-check"
$pip install --quiet hatchling editables
$pip install --quiet --no-build-isolation '.[server,embedded,kms,dev]'
$pip freeze --exclude fencepost | grep '==' >"$scratch/constraints.txt"
mv "$scratch/constraints.txt" "$1"
