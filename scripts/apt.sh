#!/bin/sh
# Install Debian packages without starting their services, since tests start their own. Needs root.
set -eu
export DEBIAN_FRONTEND=noninteractive PATH="$PATH:/usr/sbin:/sbin"
echo "Installing $*" >&2

# Make targets may run side by side.
exec 9<"$0"
flock 9

policy=/usr/sbin/policy-rc.d
if [ ! -e $policy ]; then
    trap 'rm $policy' EXIT
    trap 'exit 1' HUP INT TERM
    printf '#!/bin/sh\nexit 101\n' >$policy
    chmod +x $policy
fi

clusters=/etc/postgresql-common/createcluster.conf
if echo "$*" | grep -q 'postgresql-[0-9]' && [ ! -e $clusters ]; then
    mkdir -p "$(dirname $clusters)"
    echo 'create_main_cluster = false' >$clusters
fi

if echo "$*" | grep -qw postfix; then
    echo 'postfix postfix/main_mailer_type select No configuration' | debconf-set-selections
fi

apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-confold "$@" >/dev/null

# Keep the servers from starting at the next boot.
for package in "$@"; do
    case $package in
        haproxy | nginx-light | pgbouncer | postfix) update-rc.d "${package%-light}" disable ;;
    esac
done
