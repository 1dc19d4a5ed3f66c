#!/usr/bin/env bash
# Make each target, go on after a failure, and end with a list of all failures: stages.sh STAGE…
# A stage is a target, or several in one argument, which then run two at a time.
set -uo pipefail

log=$(mktemp)
trap 'rm -f "$log"' EXIT
trap 'exit 130' INT
times=
failures=

# Print each target that make reports as failed, and below it the tests in pytest's summary.
list_failures() {
    awk '
        /^=+ short test summary info =+$/ { in_summary = 1 }
        in_summary && /^(FAILED|ERROR) / { tests = tests "    " $0 "\n" }
        /^g?make(\[[0-9]+\])?: \*\*\* / {
            sub(/^[^*]*\*\*\* (\[([^ ]+:[0-9]+: )?)?/, "")
            sub(/\] /, ": ")
            printf "  %s\n%s", $0, tests
            tests = in_summary = ""
        }
    ' "$log"
}

for stage in "$@"; do
    echo "=== $stage"
    began=$SECONDS
    read -ra arguments <<<"$stage"
    [ "${#arguments[@]}" -eq 1 ] || arguments+=(--jobs 2 --output-sync)
    result=passed
    if ! make --keep-going --no-print-directory "${arguments[@]}" 2>&1 | tee "$log"; then
        result=FAILED
        failures+="$stage"$'\n'"$(list_failures)"$'\n'
    fi
    times+=$(printf '%s %5d s  %s' "$result" $((SECONDS - began)) "$stage")$'\n'
done

printf '\n=== Stages: %d s\n%s' "$SECONDS" "$times"
if [ -n "$failures" ]; then
    printf '\n=== Failures\n%s' "$failures"
    exit 1
fi
