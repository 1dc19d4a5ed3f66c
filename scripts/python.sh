#!/bin/sh
# Print a Python for which every dependency has a wheel, or exit with 1. PYTHON names the only one to try.
# pins.py checks the same versions.
is_supported='
import platform, sys, sysconfig
newest = (3, 15) if (sys.platform, platform.machine()) == ("linux", "x86_64") else (3, 14)
is_free_threaded = sysconfig.get_config_var("Py_GIL_DISABLED")
sys.exit(bool(is_free_threaded) or not (3, 14) <= sys.version_info[:2] <= newest)'

set -- python3 python3.14 python3.15
[ -z "${PYTHON:-}" ] || set -- "$PYTHON"
for python in "$@"; do
    "$python" -c "$is_supported" 2>/dev/null && echo "$python" && exit 0
done
exit 1
