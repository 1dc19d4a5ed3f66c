#!/bin/sh
# Install conda-forge's Python into /opt, for a system whose own is too old. Needs root and micromamba.
# Run it again to get the newest fixes of Python and its OpenSSL.
set -eu
scripts=$(dirname "$0")
version=$(cat "$scripts/../.python-version")
prefix=/opt/python$version
python=$prefix/bin/python$version
sh "$scripts/needs.sh" micromamba

micromamba create -y -q -p "$prefix" --override-channels -c conda-forge "python=$version"

# Its OpenSSL has its own list of certificate authorities, which lacks any that were added to the system's.
if [ -e /etc/ssl/certs/ca-certificates.crt ]; then
    rm -r "$prefix/ssl/certs"
    ln -s /etc/ssl/certs "$prefix/ssl/certs"
    ln -sf /etc/ssl/certs/ca-certificates.crt "$prefix/ssl/cert.pem"
fi

# The services must read all of it, and cannot write their own bytecode there.
"$python" -m compileall -q "$prefix/lib/python$version"
chmod -R a+rX,go-w "$prefix"

[ -e "/usr/local/bin/python$version" ] || ln -s "$python" /usr/local/bin/
echo "Installed $("$python" --version) as $python"
