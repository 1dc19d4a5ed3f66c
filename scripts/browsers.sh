#!/bin/sh
# Install geckodriver, which Debian 12 lacks, unless it is there. $1 is the virtual environment.
# The browsers themselves are NEEDS.browsers in the Makefile.
set -eu
tools=$(cd "$1" && pwd)/browsers
PATH=$PATH:$tools/bin

command -v geckodriver >/dev/null && exit 0
sh "$(dirname "$0")/needs.sh" micromamba
micromamba create -y -q -p "$tools" -c conda-forge geckodriver
