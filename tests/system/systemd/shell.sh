#!/bin/bash
# Root's shell in the virtual machine. Runs each line of input, a script in base64, as if it were
# typed: the folder, variables and umask carry over. Answers with its status and output in base64.
export HOME=/root LANG=C.UTF-8 SYSTEMD_PAGER= SYSTEMD_COLORS=0
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin
stty raw -echo

# Waits by the machine's own clock, which under emulation is slower than the host's.
eventually() {
    local deadline=$((SECONDS + 150))
    until eval "$1" >/run/try 2>&1; do
        ((SECONDS < deadline)) || { cat /run/try; return 1; }
        sleep 1
    done
    cat /run/try
}

trap 'status=$?' ERR
echo "@ready"
while read -r line; do
    base64 -d <<<"$line" >/run/step
    status=0
    . /run/step >/run/output 2>&1 </dev/null
    echo "@$status $(base64 -w0 /run/output)"
done
