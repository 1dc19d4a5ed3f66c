#!/bin/sh
# Print the path of Chromium or Chrome, or exit with 1.
for name in chromium chromium-browser google-chrome google-chrome-stable; do
    command -v "$name" && exit 0
done
# A Mac's applications are not on PATH.
for folder in "${HOME:-}/Applications" /Applications; do
    for name in "Google Chrome" Chromium; do
        program="$folder/$name.app/Contents/MacOS/$name"
        [ -x "$program" ] && echo "$program" && exit 0
    done
done
exit 1
