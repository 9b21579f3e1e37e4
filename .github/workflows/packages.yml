name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag names the workspace's version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: rustup component add llvm-tools
      - run: packaging/build --pgo
      - uses: actions/upload-artifact@v4
        with:
          name: kv-${{ github.ref_name }}
          path: target/packages
          if-no-files-found: error
