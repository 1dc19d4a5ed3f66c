#!/bin/sh
# Create or update the virtual environment $1 with an editable Fencepost, the extras $2 and the constraints in $3.
set -eu
cd "$(dirname "$0")/.."
venv=$1 extras=$2 versions=${3:-constraints.txt}

if ! "$venv/bin/python" -m pip --version >/dev/null 2>&1; then
    . scripts/python.sh
    echo "Creating $venv with $("$PYTHON" --version)"
    "$PYTHON" -m venv --clear "$venv"
fi

# Show pip's progress on a terminal, and only its errors in a log.
[ -t 1 ] && quiet= || quiet=--quiet
pip() {
    PIP_DISABLE_PIP_VERSION_CHECK=1 "$venv/bin/python" -m pip install $quiet -c "$versions" "$@"
}
echo "Installing fencepost[$extras] into $venv; the first time takes about a minute"
# Install the pinned build tools first, so the build needs no isolated environment.
pip hatchling editables
pip --no-build-isolation --editable ".[$extras]"
