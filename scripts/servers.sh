#!/bin/sh
# Install servers that Debian 12 lacks in $1: PostgreSQL 16 and 17 from conda-forge, and the
# PgBouncer of Debian 13 with the libraries that it was built for.
set -eu
mkdir -p "$1"
into=$(cd "$1" && pwd)

for version in 16 17; do
    [ -x "$into/postgresql-$version/bin/postgres" ] ||
        micromamba create -y -q -p "$into/postgresql-$version" -c conda-forge "postgresql=$version"
done

[ ! -x "$into/bin/pgbouncer" ] || exit 0
mkdir -p "$into/apt/lists/partial" "$into/apt/archives/partial" "$into/bin"
cd "$into/apt"
awk 'BEGIN { RS = "" } NR == 1' /etc/apt/sources.list.d/debian.sources | sed 's/^Suites:.*/Suites: trixie/' >debian.sources
apt_get() {
    apt-get -qq -o Dir::Etc::SourceList="$PWD/debian.sources" -o Dir::Etc::SourceParts=/dev/null \
        -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD" -o APT::Sandbox::User=root "$@"
}
apt_get update
apt_get download pgbouncer libc6 libcares2 libevent-2.1-7t64 libssl3t64
for package in *.deb; do dpkg -x "$package" ../pgbouncer; done
cat >../bin/pgbouncer <<SCRIPT
#!/bin/sh
cd "$into/pgbouncer/usr" && exec lib64/ld-linux-x86-64.so.2 --library-path lib/x86_64-linux-gnu sbin/pgbouncer "\$@"
SCRIPT
chmod +x ../bin/pgbouncer
