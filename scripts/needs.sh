#!/bin/sh
# Check what a make target needs, and name all that is missing in one line: needs.sh NAME…
# A name is python, loopback, micromamba or a Debian package.
# Root installs the missing packages instead. With USE_SUDO=1, other users do too.
set -eu
scripts=$(dirname "$0")
packages=
advice=

has() {
    (PATH=$PATH:/usr/sbin && command -v "$1" >/dev/null)
}

advise() {
    advice="${advice:+$advice; }$1"
}

has_package() {
    case $1 in
        chromium) sh "$scripts/chromium.sh" >/dev/null ;;
        apache2-bin) has apache2 ;;
        default-jdk-headless) has javac ;;
        e2fsprogs) has mkfs.ext4 ;;
        iproute2) has ip ;;
        libatomic1) [ "$(uname)" != Linux ] || /sbin/ldconfig -p | grep -q 'libatomic\.so\.1' ;;
        maven) has mvn ;;
        nginx-light) has nginx ;;
        nodejs) has node ;;
        php-cli) has php ;;
        postgresql-client) has psql ;;
        qemu-system-x86) has qemu-system-x86_64 ;;
        systemd) has systemd-analyze ;;
        tinyproxy-bin) has tinyproxy ;;
        *) has "$1" || dpkg-query --status "$1" 2>/dev/null | grep -q 'ok installed' ;;
    esac
}

check_python() {
    if ! python=$(sh "$scripts/python.sh"); then
        advise "Python 3.14 (sudo sh scripts/install_python.sh, or make PYTHON=/path/to/python)"
    elif ! "$python" -c 'import ensurepip, venv' 2>/dev/null; then
        # Debian ships this part of Python separately.
        packages="$packages python$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')-venv"
    fi
}

# Tests use 127.0.0.2 to 127.0.0.9 as other hosts. Linux has them; macOS has only 127.0.0.1.
check_loopback() {
    if [ "$(uname)" = Darwin ] && [ "$(ifconfig lo0 | grep -c 'inet 127\.0\.0\.[2-9] ')" -lt 8 ]; then
        advise "loopback addresses (sudo sh scripts/loopback.sh)"
    fi
}

for name in "$@"; do
    case $name in
        python) check_python ;;
        loopback) check_loopback ;;
        micromamba) has micromamba || advise "micromamba (https://mamba.readthedocs.io)" ;;
        *) has_package "$name" || packages="$packages $name" ;;
    esac
done

# shellcheck disable=SC2086  # each word is a package
if [ -n "$packages" ]; then
    if ! has apt-get; then
        advise "$(echo $packages | sed 's/ /, /g; s/chromium/Chrome or Chromium/')"
    elif [ -z "$advice" ] && [ "$(id -u)" -eq 0 ]; then
        sh "$scripts/apt.sh" $packages
    elif [ -z "$advice" ] && [ -n "${USE_SUDO:-}" ]; then
        sudo -E sh "$scripts/apt.sh" $packages
    else
        advise "packages (sudo apt install$packages)"
    fi
fi
if [ -n "$advice" ]; then
    echo "Missing: $advice" >&2
    exit 1
fi
