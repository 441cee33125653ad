# Builds the release's files for a version tag, and keeps them as a workflow artifact. It publishes nothing.
# docs/internals/releasing.md describes the secret and the variable.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-latest
    environment: release
    # The binary needs the C library that it was built with, and Atoll builds the image in a sandbox.
    container:
      image: debian:12
      options: --privileged --cgroupns=host --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - name: Build and sign
        env:
          SIGNING_KEY: ${{ secrets.ATOLL_SIGNING_KEY }}
          DOWNLOAD_URL: ${{ vars.ATOLL_DOWNLOAD_URL }}
        run: |
          (umask 077 && printenv SIGNING_KEY >/run/key.pem) && unset SIGNING_KEY
          deploy/release.sh --key /run/key.pem ${DOWNLOAD_URL:+--download-url "$DOWNLOAD_URL/$GITHUB_REF_NAME"}
      - uses: actions/upload-artifact@v4
        with:
          name: atoll-${{ github.ref_name }}
          path: target/artifacts/*/*
          if-no-files-found: error
          compression-level: 0
