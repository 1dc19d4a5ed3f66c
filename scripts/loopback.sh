#!/bin/sh
# Give macOS the loopback addresses that tests use as other hosts, until it restarts. Needs root.
set -eu
for host in 2 3 4 5 6 7 8 9; do
    ifconfig lo0 alias "127.0.0.$host" up
done
