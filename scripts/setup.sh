#!/bin/sh
# Create or update the virtual environment $1 with an editable Fencepost, the extras $2 and the constraints in $3.
# Without extras it gets only the build tools.
set -eu
cd "$(dirname "$0")/.."
venv=$1 extras=${2:-} versions=${3:-constraints.txt}

if ! { PYTHON=$venv/bin/python sh scripts/python.sh && "$venv/bin/python" -m pip --version; } >/dev/null 2>&1; then
    sh scripts/needs.sh python
    python=$(sh scripts/python.sh)
    echo "Creating $venv with $("$python" --version)"
    "$python" -m venv --clear "$venv"
fi

# Without a terminal, pip's output is shown only if it fails. Its --quiet would hide the reason.
install() {
    set -- "$venv/bin/python" -m pip install --disable-pip-version-check --prefer-binary -c "$versions" "$@"
    if [ -t 1 ]; then
        "$@"
    elif ! output=$("$@" 2>&1); then
        printf '%s\n' "$output" | tail -n 30 >&2
        return 1
    fi
}
if [ -z "$extras" ]; then
    install hatchling
    exit
fi
echo "Installing fencepost[$extras] into $venv; the first time takes one to four minutes"
# Install the pinned build tools first, so the build needs no isolated environment.
install hatchling editables
install --no-build-isolation --editable ".[$extras]"
