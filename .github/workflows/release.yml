# Builds the wheel, the sdist and the image for a tag, and keeps them as artifacts. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make dist
      - name: Check that the tag names this version
        run: ls "dist/fencepost-${GITHUB_REF_NAME#v}-py3-none-any.whl"
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/

  image:
    needs: wheel
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the image, and check that it starts
        run: |
          image="fencepost:${GITHUB_REF_NAME#v}"
          docker build --file Containerfile --tag "$image" .
          docker run --rm "$image" --version
          docker save --output fencepost-image.tar "$image"
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ runner.arch }}
          path: fencepost-image.tar
